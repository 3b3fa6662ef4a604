//! What an operator does with a secured cluster: creates tokens, rotates the CA and removes nodes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_client::secured_http;
use clusterkit_http::Method;
use clusterkit_http::client::HttpRequest;
use serde_json::json;

use super::Cluster;
use super::build::build;
use super::observe::REQUEST_TIMEOUT;
use crate::workspace::root;

/// Builds the tool that deletes the CA key in a data directory, and returns its path.
pub fn build_key_eraser() -> anyhow::Result<PathBuf> {
    build(&root()?, "lose_authority", &[])
}

impl Cluster {
    /// Sends `token` with all requests from now on.
    pub fn authenticate_with(&mut self, token: &str) -> anyhow::Result<()> {
        (self.http, self.is_secured) = (secured_http(token)?, true);
        Ok(())
    }

    /// Creates a token through `id`, whose data directory has an operator token.
    pub async fn create_token(&self, id: &str, grant: &str, name: &str) -> anyhow::Result<String> {
        let member = self.member(id)?;
        let operator = std::fs::read_to_string(member.data.join("operator"));
        let http = secured_http(&operator.context("the node has no file `operator`")?)?;
        let request = HttpRequest::post("/v1/tokens").timeout(REQUEST_TIMEOUT);
        let request = request.json_body(&json!({ "name": name, "grant": grant }));
        let made: serde_json::Value = http.json(&member.address(), request).await?;
        let token = made["token"].as_str();
        Ok(token.context("the response has no token")?.to_owned())
    }

    /// Repeats [`Self::create_token`] until the cluster can serve it.
    pub async fn wait_for_token(
        &mut self,
        id: &str,
        grant: &str,
        name: &str,
        timeout: Duration,
    ) -> anyhow::Result<String> {
        let mut token = String::new();
        let create = async |cluster: &Self| {
            token = cluster.create_token(id, grant, name).await?;
            Ok(())
        };
        self.wait_until("a token", timeout, create).await?;
        Ok(token)
    }

    /// Rotates the CA through `id`. Returns the time until which clients trust the previous CA.
    pub async fn rotate_ca(&self, id: &str, overlap: Duration) -> anyhow::Result<Option<String>> {
        let path = "/v1/authority/rotate";
        let body = json!({ "overlap_s": overlap.as_secs() });
        let rotated = self.send(Method::Post, id, path, Some(body)).await?;
        Ok(rotated["former_until"].as_str().map(str::to_owned))
    }

    /// Returns the CA certificates that `id` serves to every caller.
    pub async fn ca_certificates(&self, id: &str) -> anyhow::Result<Vec<String>> {
        let address = self.member(id)?.address();
        let request = HttpRequest::get("/v1/authority").timeout(REQUEST_TIMEOUT);
        let response = self.http.send(&address, request).await?;
        let text = String::from_utf8(response.require_success(&address)?.body().to_vec())?;
        let parts = text.split_inclusive("-----END CERTIFICATE-----\n");
        Ok(parts.map(str::to_owned).collect())
    }

    /// Returns how many running nodes have the CA key.
    pub async fn ca_key_copies(&self) -> anyhow::Result<usize> {
        let mut copies = 0;
        for id in self.up() {
            let address = self.member(&id)?.address();
            let request = HttpRequest::get("/metrics").timeout(REQUEST_TIMEOUT);
            let response = self.http.send(&address, request).await?;
            let text = String::from_utf8(response.require_success(&address)?.body().to_vec())?;
            copies += usize::from(text.contains("clusterkit_authority_copies 1"));
        }
        Ok(copies)
    }

    /// Deletes the CA key on the disk of `id`, which must not run. `program` comes from
    /// [`build_key_eraser`].
    pub fn erase_ca_key(&self, id: &str, program: &Path) -> anyhow::Result<()> {
        let data = &self.stopped_member(id, "its keys cannot be lost")?.data;
        let erased = Command::new(program).arg(data).output();
        let erased = erased.with_context(|| format!("cannot run {}", program.display()))?;
        let errors = String::from_utf8_lossy(&erased.stderr);
        ensure!(erased.status.success(), "{id} keeps its key: {errors}");
        Ok(())
    }

    /// Removes `id` at once, with its data.
    pub async fn remove(&self, id: &str) -> anyhow::Result<()> {
        let path = format!("/v1/nodes/{id}/remove?force=true");
        let through = self.other_than(id)?;
        self.send(Method::Post, &through, &path, None)
            .await
            .map(drop)
    }
}
