//! The messages with which nodes exchange their load, and the operators' requests that use them.
//!
//! These messages are sent like the messages of applications, so they never delay a heartbeat, and
//! need no special support from a transport.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport as _};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{PlanId, RaftId};
use clusterkit_core::load::rules::{LoadBook, LoadReport, Round};
use clusterkit_core::load::{Balancing, LoadStep};
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::describe;
use clusterkit_core::time::UnixMillis;
use clusterkit_http::api::load::{LoadDocument, LoadPlanDocument};
use clusterkit_http::api::{Problem, ProblemCode};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::LoadBalancer;
use crate::member::codec::{decode, encode, write_message};

/// The name under which members exchange these messages.
pub(crate) const PROTOCOL: &str = "clusterkit:load";

/// The timeouts of a request to the leader, and of a request for the names of keys.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const NAMES_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LoadRequest {
    /// Sent by the leader to end a node's sampling interval. The response is the node's
    /// [`LoadReport`].
    Sample,
    /// Requests the names of these keys. The response has each name that the node has stored.
    Names(Vec<u64>),
    /// Sent to the leader, which responds with a [`LoadDocument`] that lists the given number of
    /// partitions.
    Document(usize),
    /// Sent to the leader, which responds with the [`LoadPlanDocument`] for these steps, or for the
    /// next round if there are none.
    Preview(Option<Vec<LoadStep>>),
}

impl LoadBalancer {
    pub(crate) async fn set_balancing(
        &self,
        balancing: Balancing,
        operator: Option<&str>,
    ) -> Result<Applied, ProposeError> {
        let command = Command::SetBalancing {
            balancing,
            is_chosen: true,
            at: self.clock.wall(),
            by: None,
        };
        self.raft.propose_for(operator, command).await
    }

    /// Sends `request` to the member `to`, which may be this node.
    pub(super) async fn ask_about_load<T: DeserializeOwned>(
        &self,
        to: RaftId,
        request: LoadRequest,
        limit: Duration,
    ) -> Result<T, String> {
        let view = self.raft.view();
        let me = self.raft.control().raft_id();
        let response = match view.state.node(to) {
            _ if to == me => self.handle_request(request).await,
            None => return Err(String::from("it is no member")),
            Some(node) => {
                let peer = PeerAddress::member(to, node.peer_address());
                let body = write_message(me, PROTOCOL, &encode(RpcKind::Program, &request));
                let sending = self.transport.send(&peer, RpcKind::Program, body);
                let sent = self.runtimes.timeout(limit, sending).await;
                let sent = sent.map_err(|_| format!("no response within {limit:?}"))?;
                sent.map_err(|error| describe(&error))?
            }
        };
        decode(RpcKind::Program, &response).map_err(|error| error.to_string())
    }

    pub(crate) async fn handle_request(&self, request: LoadRequest) -> Bytes {
        let kind = RpcKind::Program;
        match request {
            LoadRequest::Sample => encode(kind, &self.load_report()),
            LoadRequest::Names(ids) => {
                let sketch = self.meter.sketch();
                let name = |id| sketch.name(id).map(String::from_utf8_lossy);
                encode(kind, &ids.into_iter().map(name).collect::<Vec<_>>())
            }
            LoadRequest::Document(limit) => {
                let document = self.with_round(None, move |state, book, round, now| {
                    LoadDocument::new(state, book, round, limit, now)
                });
                encode(kind, &document.await)
            }
            LoadRequest::Preview(steps) => {
                encode(kind, &self.with_round(steps, LoadPlanDocument::new).await)
            }
        }
    }

    fn load_report(&self) -> LoadReport {
        let view = self.raft.view();
        let me = self.raft.control().raft_id();
        let holds = |id| {
            view.state
                .partition(id)
                .is_some_and(|partition| partition.involves(me))
        };
        self.meter.report(self.clock.now(), holds)
    }

    /// Calls `read` on a separate thread, with the round that `steps` make up, or otherwise with
    /// the next balancing round. Fails unless this node is the leader.
    async fn with_round<T: Send + 'static>(
        &self,
        steps: Option<Vec<LoadStep>>,
        read: impl FnOnce(&ClusterState, &LoadBook, &Round, UnixMillis) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let view = self.raft.view();
        let now = self.clock.wall();
        if !view.leadership.is_leader {
            return Err(Problem::new(
                ProblemCode::NoLeader,
                "the leader has changed",
            ));
        }
        let empty = || Arc::new(LoadBook::new(self.settings.load.interval));
        let book = self.book.load_full().unwrap_or_else(empty);
        let state = Arc::clone(&view.state);
        let strategy = Arc::clone(&self.settings.strategy);
        let computed = self.settings.environment.execution.run(move || {
            let round = match steps {
                Some(steps) => Round::of_steps(&state, &book, &steps, now),
                None => Round::new(&state, &book, &*strategy, now),
            };
            read(&state, &book, &round, now)
        });
        computed
            .await
            .map_err(|panic| Problem::new(ProblemCode::Internal, panic))
    }

    async fn ask_leader<T: DeserializeOwned>(&self, request: LoadRequest) -> Result<T, Problem> {
        let view = self.raft.view();
        let response = match view.leadership.leader {
            Some(leader) => self.ask_about_load(leader, request, LEADER_TIMEOUT).await,
            None => Err(String::from("no leader is known")),
        };
        response.map_err(|reason| {
            Problem::new(
                ProblemCode::NoLeader,
                format_args!("cannot ask the leader: {reason}"),
            )
        })?
    }

    /// Asks the nodes for the names of the keys in `document`. If a node does not respond, the
    /// names of its keys stay unknown.
    async fn add_key_names(&self, document: &mut LoadDocument) {
        let view = self.raft.view();
        let keys = document.keys.clone();
        let nodes: BTreeSet<&str> = keys.iter().map(|key| &*key.node).collect_tree();
        let ask = async |node: &str| {
            let places: Vec<usize> = (0..keys.len())
                .filter(|index| keys[*index].node == node)
                .collect();
            let ids = places
                .iter()
                .map(|index| u64::from_str_radix(&keys[*index].id, 16).ok());
            let request = LoadRequest::Names(ids.collect::<Option<_>>()?);
            let node = view.state.node_by_id(node)?.raft_id;
            let names: Vec<Option<String>> = self
                .ask_about_load(node, request, NAMES_TIMEOUT)
                .await
                .ok()?;
            Some(places.into_iter().zip(names))
        };
        let mut asking = Vec::new();
        for node in nodes {
            asking.push(ask(node));
        }
        for (place, name) in join_all(asking).await.into_iter().flatten().flatten() {
            document.keys[place].name = name;
        }
    }

    /// Returns the load of the whole cluster, with at most `limit` partitions.
    pub(crate) async fn load(
        &self,
        limit: usize,
        has_names: bool,
    ) -> Result<LoadDocument, Problem> {
        let mut document = self.ask_leader(LoadRequest::Document(limit)).await?;
        if has_names {
            self.add_key_names(&mut document).await;
        }
        Ok(document)
    }

    /// Returns the effect of `steps`, or of the next round.
    pub(crate) async fn preview(
        &self,
        steps: Option<Vec<LoadStep>>,
    ) -> Result<LoadPlanDocument, Problem> {
        self.ask_leader(LoadRequest::Preview(steps)).await
    }

    /// Carries out `steps`, unless the topology has changed since `state`.
    pub(crate) async fn take(
        &self,
        state: &ClusterState,
        steps: Vec<LoadStep>,
        operator: Option<&str>,
    ) -> Result<PlanId, Problem> {
        let command = state.load_plan(steps, self.clock.wall());
        Ok(PlanId(
            self.raft.propose_for(operator, command).await?.index.0,
        ))
    }
}
