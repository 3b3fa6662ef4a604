//! Changes that an operator makes to a running cluster, over HTTP and through any node.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use clusterkit_http::Method;
use clusterkit_http::client::HttpRequest;
use serde_json::{Value, json};

use super::Cluster;
use super::observe::REQUEST_TIMEOUT;

impl Cluster {
    /// Drains `id`: its data moves to other nodes.
    pub async fn drain(&self, id: &str) -> anyhow::Result<()> {
        let path = format!("/v1/nodes/{id}/drain");
        self.change(&self.other_than(id)?, &path, None).await
    }

    /// Drains `id` and lets it leave the cluster. Its process then exits by itself.
    pub(super) async fn request_leave(&self, id: &str) -> anyhow::Result<()> {
        let path = format!("/v1/nodes/{id}/drain?leave=true");
        self.change(&self.other_than(id)?, &path, None).await
    }

    /// Hands the primaries of `id` over to other nodes, or cancels the handover.
    pub async fn hand_over(&self, id: &str, on: bool) -> anyhow::Result<()> {
        let method = if on { Method::Post } else { Method::Delete };
        let path = format!("/v1/nodes/{id}/handover");
        let through = self.other_than(id)?;
        self.send(method, &through, &path, None).await.map(drop)
    }

    /// Pauses or resumes the moves that balance the cluster.
    pub async fn pause_balance(&self, on: bool) -> anyhow::Result<()> {
        let method = if on { Method::Put } else { Method::Delete };
        let through = self.up().into_iter().next().context("no node runs")?;
        let sent = self.send(method, &through, "/v1/pauses/balance", None);
        sent.await.map(drop)
    }

    pub(super) fn other_than(&self, id: &str) -> anyhow::Result<String> {
        let through = self.up().into_iter().find(|up| up != id);
        through.context("no other node runs")
    }

    /// Sets the weight of `id`.
    pub async fn set_weight(&self, id: &str, weight: u32) -> anyhow::Result<()> {
        let body = json!({"weight": weight});
        self.change(id, &format!("/v1/nodes/{id}"), Some(body))
            .await
    }

    /// Puts `id` into another zone.
    pub async fn set_zone(&self, id: &str, zone: &str) -> anyhow::Result<()> {
        let body = json!({"zone": zone});
        self.change(id, &format!("/v1/nodes/{id}"), Some(body))
            .await
    }

    /// Sets the replication factor.
    pub async fn set_replication_factor(&self, copies: usize) -> anyhow::Result<()> {
        self.configure(json!({"replication_factor": copies})).await
    }

    /// Sets how long a node may be down before its partitions are copied to other nodes.
    pub async fn set_repair_delay(&self, delay: Duration) -> anyhow::Result<()> {
        let millis = u64::try_from(delay.as_millis())?;
        self.configure(json!({"repair_delay_ms": millis})).await
    }

    /// Sets how many moves the cluster runs at once.
    pub async fn set_moves_in_flight(&self, moves: u32) -> anyhow::Result<()> {
        self.configure(json!({"moves_in_flight": moves})).await
    }

    /// Forces recovery from the loss of the quorum: the node among `survivors` with the most
    /// up-to-date Raft log continues without the nodes `lost`. Returns that node, and the
    /// partitions that lose writes.
    pub async fn force_recovery(
        &self,
        lost: &[String],
        survivors: &[String],
    ) -> anyhow::Result<(String, BTreeSet<usize>)> {
        let mut newest = None;
        for id in survivors {
            let request = HttpRequest::get("/consensus/stats").timeout(REQUEST_TIMEOUT);
            let response = self.http.send(&self.member(id)?.address(), request).await?;
            let stats: Value = serde_json::from_slice(response.body())?;
            let log = ["last_log_term", "last_log_index"].map(|field| stats[field].as_u64());
            newest = newest.max(Some((log, id)));
        }
        let (_, id) = newest.context("no survivor")?;
        let order = json!({"lost": lost});
        let sent = self.send(Method::Post, id, "/v1/recovery", Some(order));
        let response = sent.await?;
        let partitions = response["partitions"].as_array().context("no partitions")?;
        let partitions = partitions.iter().filter_map(Value::as_u64);
        let partitions = partitions.map(usize::try_from).collect::<Result<_, _>>()?;
        Ok((id.clone(), partitions))
    }

    async fn configure(&self, change: Value) -> anyhow::Result<()> {
        let through = self.up().into_iter().next().context("no node runs")?;
        self.change(&through, "/v1/config", Some(change)).await
    }

    /// Sets the mode of the balancer.
    pub async fn set_balancing(&self, mode: &str) -> anyhow::Result<()> {
        let leader = self.leader().await?;
        let change = json!({ "mode": mode });
        self.change(&leader, "/v1/load/balancing", Some(change))
            .await
    }

    async fn change(&self, through: &str, path: &str, body: Option<Value>) -> anyhow::Result<()> {
        let sent = self.send(Method::Post, through, path, body);
        sent.await.map(drop)
    }

    pub async fn send(
        &self,
        method: Method,
        through: &str,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Value> {
        let address = self.member(through)?.address();
        let request = HttpRequest::new(method, path).timeout(REQUEST_TIMEOUT);
        let request = match &body {
            Some(body) => request.json_body(body),
            None => request,
        };
        let response = self.http.send(&address, request).await?;
        if !response.is_success() {
            let body = String::from_utf8_lossy(response.body()).into_owned();
            bail!(
                "{through} responded {} to {path}: {body}",
                response.status()
            );
        }
        serde_json::from_slice(response.body()).context("the response is not JSON")
    }
}
