//! `POST /join`: admits a node that a Go release or a script has announced. Our own nodes join
//! through a peer request.

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit_core::id::NodeId;
use clusterkit_core::member::message::{JoinReply, JoinRequest};
use clusterkit_core::node::NodeSpec;
use clusterkit_http::api::compat::{JoinDocument, JoinRedirect, JoinReplyDocument};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::server::{Request, Response};

use crate::config::address::HostPort;
use crate::endpoints::{ClusterApi, RouteResult, leader_hint, params};

impl ClusterApi {
    /// `POST /join`, for Go nodes and scripts. Followers redirect the caller to the leader, which
    /// verifies the address of the joining node.
    pub(crate) async fn join(&self, request: &Request) -> RouteResult {
        let join: JoinDocument = params::json(request)?;
        if let Err(error) = NodeId::new(&join.node.id) {
            return Err(Problem::from(error));
        }
        let address = if join.node.ip.is_empty() {
            &join.raft_addr
        } else {
            &join.node.ip
        };
        let port = address
            .rsplit_once(':')
            .map(|(_, port)| port.parse::<u16>());
        if !matches!(port, Some(Ok(1..))) {
            return Err(Problem::invalid(
                "node.ip",
                address,
                "host:port of the joining node",
            ));
        }
        let view = self.formed()?.view;
        if !view.leadership.is_leader {
            let Some(leader) = leader_hint(&view) else {
                return Err(Problem::new(
                    ProblemCode::NoLeader,
                    "no leader is known, try again later",
                ));
            };
            let location = format!("http://{}/join", leader.address);
            let shown = self.show_address(&leader.address);
            let redirect = JoinRedirect::new(leader.id.as_str(), &shown);
            return Ok(Response::json(307, &redirect).header("location", location));
        }
        let reply = self.admit_announced(join).await?;
        Ok(Response::json(200, &reply))
    }

    /// Admits a node, as the leader. It first calls the node at the announced address, because a
    /// single join with a wrong address could otherwise break the quorum.
    async fn admit_announced(&self, join: JoinDocument) -> Result<JoinReplyDocument, Problem> {
        let node = join.node;
        let id = NodeId::new(&node.id).map_err(|error| invalid(&error))?;
        // The Go releases include the port in `ip`, and then send 0 as `port`.
        let address = match node.port {
            0 => node.ip.clone(),
            port => format!("{}:{port}", node.ip),
        };
        let fixed = |field: &str, text: &str| {
            HostPort::parse_fixed(field, text).map_err(|error| invalid(&error))
        };
        // A wildcard address is assumed to refer to this machine.
        let here = fixed("address", &self.node.local.spec.address)?;
        let address = fixed("node.ip", &address)?.on(&here.host);
        let mut services = BTreeMap::new();
        for (name, service) in node.services {
            let service = fixed(&format!("node.services.{name}"), &service)?;
            services.insert(name, service.on(&address.host).to_string());
        }
        let address = address.to_string();
        let who = self
            .node
            .discovery
            .identify(&address)
            .await
            .map_err(|error| {
                let message =
                    format!("node `{id}` announced {address}, but no node responds there: {error}");
                Problem::new(ProblemCode::AddressUnverified, message)
            })?;
        let mut spec = NodeSpec::new(id, who.from.disk, &address);
        spec.incarnation = who.from.incarnation;
        // The feature level of the node is not known until its process announces itself. Until
        // then, the node must not change the level of the cluster.
        let control = self.node.raft.try_control();
        spec.feature_level = control.map_or(0, |control| control.view().state.feature_level());
        spec.services = Arc::new(services);
        if !node.name.is_empty() {
            spec.name = Arc::from(node.name.as_str());
        }
        let request = JoinRequest::new(spec);
        match self.node.member.admit(request).await {
            JoinReply::Admitted { cluster, .. } => {
                let nodes = self.node.view().state.nodes().len();
                Ok(JoinReplyDocument::new(cluster.to_string(), nodes, node.id))
            }
            JoinReply::NotLeader { .. } => Err(Problem::new(
                ProblemCode::NotLeader,
                "this node is not the leader",
            )),
            JoinReply::Later { reason } => Err(Problem::new(ProblemCode::NotReady, reason)),
            JoinReply::Refused { refusal, reason } => Err(Problem::new(refusal.into(), reason)),
        }
    }
}

fn invalid(error: &clusterkit_core::config::ConfigError) -> Problem {
    Problem::invalid(&error.field, &error.value, &error.limit)
}
