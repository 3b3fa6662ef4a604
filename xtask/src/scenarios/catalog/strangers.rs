//! The scenario `strangers`: a secured cluster rejects unauthenticated callers, and accepts members
//! whose certificates have expired.

use std::path::Path;

use anyhow::{Context, ensure};
use clusterkit_client::{Grant, Token};
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use serde_json::json;
use xtask::harness::Cluster;

use super::handshake_flood::HandshakeFlood;
use super::{FAILOVER_TIMEOUT, Test};

/// Requests that would change or stop a cluster that is not secured.
const HARMFUL: [(Method, &str); 9] = [
    (Method::Post, "/v1/nodes/node-2/drain"),
    (Method::Post, "/v1/nodes/node-2/remove?force=true"),
    (Method::Post, "/v1/config"),
    (Method::Put, "/v1/data/key"),
    (Method::Post, "/v1/tokens"),
    (Method::Post, "/join"),
    (Method::Post, "/peer/v1/join"),
    (Method::Post, "/peer/v1/vote"),
    (Method::Post, "/peer/v1/heartbeat"),
];

/// How long a node tries to join.
const JOIN_TIMEOUT_MS: &str = "3000";

/// The library that fakes the clock of a process, from Debian's package `faketime`.
const LIBFAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// The clock skew. Certificates of members are valid for 30 days. A node whose clock is behind
/// would reject the harness, whose certificate is not yet valid for that node.
const CLOCK_SKEW: &str = "+100d";

impl Test {
    pub(super) async fn strangers(&mut self) -> anyhow::Result<()> {
        let first = self.ids.first().context("no node")?.clone();
        self.form_secured(&first).await?;
        self.without_encryption(&first).await?;
        self.with_wrong_tokens(&first).await?;
        self.through_impostor_seed(&first).await?;
        self.during_handshake_flood().await?;
        self.with_wrong_clocks().await
    }

    /// Sends the requests in plaintext that would stop a cluster that is not secured.
    async fn without_encryption(&mut self, first: &str) -> anyhow::Result<()> {
        self.note("an unauthenticated caller sends plaintext requests");
        let address = self.cluster.member(first)?.address();
        let http = HttpClient::default();
        for (method, path) in HARMFUL {
            let request = HttpRequest::new(method, path).body(vec![7; 100]);
            let status = http.send(&address, request).await?.status();
            ensure!(status == 403, "{method} {path} got {status}");
        }
        self.more_writes().await
    }

    /// Starts nodes with tokens that are foreign, used up or revoked.
    async fn with_wrong_tokens(&mut self, first: &str) -> anyhow::Result<()> {
        let foreign = Token::generate(Grant::Join)?.to_string();
        self.assert_rejected("foreign", &foreign, "does not know the token")
            .await?;
        let once = json!({ "name": "once", "grant": "join", "uses": 1 });
        let made = self
            .cluster
            .send(Method::Post, first, "/v1/tokens", Some(once));
        let once = made.await?["token"].as_str().map(str::to_owned);
        let once = once.context("the response has no token")?;
        self.join_with("guest", &once)?;
        self.healed("the guest to join").await?;
        self.assert_rejected("second", &once, "the token `once` is used up")
            .await?;
        let leaked = self.new_token(first, "join", "leaked").await?;
        let path = "/v1/tokens/leaked";
        self.cluster.send(Method::Delete, first, path, None).await?;
        self.assert_rejected("late", &leaked, "the token `leaked` was revoked")
            .await
    }

    /// Lets a node try to join through another cluster that poses as this one.
    async fn through_impostor_seed(&mut self, first: &str) -> anyhow::Result<()> {
        self.note("another cluster poses as this one");
        let mut other = Cluster::new(self.cluster.binary(), self.node_args)?;
        other.add("impostor")?;
        let foreign = Token::generate(Grant::Join)?.to_string();
        other.set_option("impostor", "TOKEN", foreign)?;
        other.start("impostor", &[])?;
        let formed = async |other: &Cluster| {
            let made = other.create_token("impostor", "read", "any").await;
            made.map(drop)
        };
        other
            .wait_until("the impostor cluster", FAILOVER_TIMEOUT, formed)
            .await?;
        let token = self.new_token(first, "join", "victim").await?;
        let seeds = other.seeds();
        self.refused_at("victim", &token, &seeds, "does not know the token")
            .await?;
        other.check_alive()
    }

    /// Begins more handshakes than a node may serve, while a member rejoins.
    async fn during_handshake_flood(&mut self) -> anyhow::Result<()> {
        let leader = self.leader().await?;
        let address = self.cluster.member(&leader)?.address();
        let mut others = self.ids.iter().filter(|id| **id != leader);
        let member = others.next().context("no other member")?.clone();
        self.note(&format!("flooding {leader} with handshakes"));
        let flood = HandshakeFlood::start(&address).await?;
        self.cluster.kill(&member)?;
        self.cluster.restart(&member)?;
        self.healed("the node to return").await?;
        self.more_writes().await?;
        let (greeted, lasted) = flood.stop()?;
        let most = 1_500.0 + 500.0 * lasted.as_secs_f64();
        ensure!(
            f64::from(greeted) < most,
            "{greeted} unauthenticated handshakes in {lasted:?}"
        );
        let now = self.leader().await?;
        ensure!(
            now == leader,
            "the leader changed from {leader} to {now}: {greeted} unauthenticated handshakes in \
             {lasted:?}"
        );
        Ok(())
    }

    /// Restarts members with clocks that are so skewed that all certificates appear expired. The
    /// members are still accepted, because their keys are in the replicated state.
    async fn with_wrong_clocks(&mut self) -> anyhow::Result<()> {
        ensure!(
            Path::new(LIBFAKETIME).exists(),
            "clocks cannot be changed here: install the package `faketime`"
        );
        let leader = self.leader().await?;
        let others: Vec<String> = self
            .ids
            .iter()
            .filter(|id| **id != leader)
            .cloned()
            .collect();
        for id in &others {
            self.note(&format!(
                "{id} returns with a clock that is wrong by {CLOCK_SKEW}"
            ));
            self.cluster.set_option(id, "LD_PRELOAD", LIBFAKETIME)?;
            self.cluster.set_option(id, "FAKETIME", CLOCK_SKEW)?;
            self.cluster
                .set_option(id, "FAKETIME_DONT_FAKE_MONOTONIC", "1")?;
            self.cluster.kill(id)?;
            self.cluster.restart(id)?;
            self.healed("the node to return").await?;
        }
        self.more_writes().await
    }

    fn join_with(&mut self, id: &str, token: &str) -> anyhow::Result<()> {
        let seeds = self.cluster.seeds();
        self.start_with(id, token, &seeds)
    }

    fn start_with(&mut self, id: &str, token: &str, seeds: &[String]) -> anyhow::Result<()> {
        self.cluster.add(id)?;
        self.cluster.set_option(id, "TOKEN", token)?;
        self.cluster
            .set_option(id, "CLUSTERKIT_JOIN_TIMEOUT_MS", JOIN_TIMEOUT_MS)?;
        self.cluster.start(id, seeds)
    }

    /// Checks that the node `id` cannot join with `token`, and that its log says why.
    async fn assert_rejected(&mut self, id: &str, token: &str, why: &str) -> anyhow::Result<()> {
        let seeds = self.cluster.seeds();
        self.refused_at(id, token, &seeds, why).await
    }

    async fn refused_at(
        &mut self,
        id: &str,
        token: &str,
        seeds: &[String],
        why: &str,
    ) -> anyhow::Result<()> {
        self.note(&format!("{id} tries to join"));
        self.start_with(id, token, seeds)?;
        let log = self.cluster.refused(id, FAILOVER_TIMEOUT).await?;
        ensure!(log.contains(why), "expected `{why}`:\n{log}");
        Ok(())
    }
}
