//! [`Deaths`]: the record by which this process can be proven dead, and the death notices of other
//! nodes.
//!
//! `clusterkit_core::lease` has the proof. The next process reads the record in
//! `ownership/lease.rs`, and `clusterkit run` sends its notice. A notice carries the signature of
//! its node, so its sender needs no credentials.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::disk::Directory;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::control::View;
use clusterkit_core::lease::{DeathNotice, ProcessRecord};
use clusterkit_core::node::Node;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::transport::PeerTransport;
use clusterkit_tls::{key_id, verify_signature};

use crate::config::options::Settings;
use crate::member::handle::MemberHandle;
use crate::member::handle::Message;
use crate::member::local::LocalNode;
use crate::member::local::Phase;
use crate::member::parts::SharedParts;
use crate::member::raft::RaftHandle;
use crate::ownership::lease::OwnershipManager;
use crate::security::manager::SecurityManager;

/// The maximum number of members in a process record. This is more than the number of voters and
/// standbys in a cluster.
const PEERS_MAX: usize = 16;

/// The minimum interval between two updates of the record.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Writes the record of this process, and authenticates death notices.
pub(crate) struct Deaths {
    settings: Arc<Settings>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    member: Arc<MemberHandle>,
    ownership: Arc<OwnershipManager>,
    security: Arc<SecurityManager>,
}

impl Deaths {
    pub(crate) fn new(
        shared: &SharedParts,
        ownership: &Arc<OwnershipManager>,
        security: &Arc<SecurityManager>,
    ) -> Self {
        Self {
            settings: Arc::clone(&shared.settings),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            member: Arc::clone(&shared.member),
            ownership: Arc::clone(ownership),
            security: Arc::clone(security),
        }
    }

    /// Keeps the record of this process in the data directory up to date. Never returns.
    pub(crate) async fn keep_process_record(&self) {
        // Until the cluster knows this process, keep the record of the previous process, which is
        // the useful record.
        let mut phase = self.local.phase.subscribe();
        let _ = phase.wait_for(|phase| *phase >= Phase::Member).await;
        let Some(mut record) = self.process_record() else {
            return std::future::pending().await;
        };
        let mut is_saved = false;
        let mut has_warned = false;
        loop {
            let view = self.raft.view();
            let version = view.version;
            let peers = self.possible_leaders(&view);
            drop(view);
            if !is_saved || peers != record.peers {
                record.peers = peers;
                let directory = Arc::clone(&self.settings.directory);
                let record = record.clone();
                let execution = self.settings.environment.execution;
                let saved = execution.run(move || save(&*directory, &record)).await;
                let saved = saved.and_then(|result| result.map_err(|error| error.to_string()));
                is_saved = saved.is_ok();
                if let Err(error) = saved
                    && !std::mem::replace(&mut has_warned, true)
                {
                    tracing::warn!(
                        error,
                        "could not save the process record: a failover may wait for the lease"
                    );
                }
            }
            tokio::time::sleep(UPDATE_INTERVAL_MIN).await;
            self.raft.control().changed_for(version, None).await;
        }
    }

    /// Returns the record of this process, or `None` if its death cannot be proven.
    fn process_record(&self) -> Option<ProcessRecord> {
        // A node that delegates ownership has no record, because another process may still act
        // under the lease after this process has died.
        let lock = self.ownership.directory_lock();
        let lock = lock.filter(|_| !self.settings.delegates_ownership)?;
        let (cluster, node) = self.local.cluster().zip(self.local.raft_id())?;
        let mut notice = DeathNotice::new(cluster, node, self.local.spec.incarnation);
        if let Some(credentials) = &self.security.credentials {
            let key = credentials.key();
            notice.signature = key.sign(notice.statement().as_bytes()).ok()?;
            notice.key = key.public();
        }
        Some(ProcessRecord::new(lock, notice))
    }

    /// Returns the HTTP addresses of other live members, including all members that are the leader
    /// or may become the next leader.
    fn possible_leaders(&self, view: &View) -> Vec<String> {
        let stats = self.raft.control().stats();
        let me = self.local.raft_id();
        let may_lead = |node: &Node| {
            Some(node.raft_id) == view.leadership.leader
                || stats.voters.contains(&node.raft_id)
                || stats.learners.contains(&node.raft_id)
        };
        let others = view.state.nodes().filter(|node| Some(node.raft_id) != me);
        let mut others: Vec<_> = others.filter(|node| node.status.is_live()).collect();
        others.order_by_key(|node| !may_lead(node));
        others.truncate(PEERS_MAX);
        others.order_by_key(|node| node.raft_id);
        let address = |node: &Arc<Node>| match self.settings.peer_transport {
            PeerTransport::Custom(_) => node.address.to_string(),
            _ => node.peer_address().to_owned(),
        };
        others.into_iter().map(address).collect()
    }

    /// Passes `notice` to the member, if it is about the current process of a node, and that node
    /// has signed it.
    pub(crate) fn handle_notice(&self, notice: &DeathNotice) -> Result<(), Problem> {
        let not_ready = || Problem::new(ProblemCode::NotReady, "this node cannot take the notice");
        let view = self.raft.try_control().ok_or_else(not_ready)?.view();
        let is_authentic = |node: &Node| {
            let statement = notice.statement();
            self.security.credentials.is_none()
                || (node.key == Some(key_id(&notice.key))
                    && verify_signature(&notice.key, statement.as_bytes(), &notice.signature))
        };
        let node = view.state.node(notice.node).filter(|node| {
            view.state.cluster() == Some(notice.cluster)
                && node.incarnation == notice.incarnation
                && is_authentic(node)
        });
        let Some(node) = node else {
            // One response for all cases: an unauthenticated caller learns nothing about the
            // members.
            let message = "the notice is not from the current process of a member of this cluster";
            return Err(Problem::new(ProblemCode::PeerRefused, message));
        };
        if node.status.is_live() {
            tracing::info!(node = %node.id, "the supervisor of the node reports that its process \
                has died");
            let death = Message::Death(notice.node, notice.incarnation);
            return self.member.post(death).ok_or_else(not_ready);
        }
        Ok(())
    }
}

/// Replaces the record. The record needs no fsync, because it proves nothing after a reboot.
fn save(directory: &dyn Directory, record: &ProcessRecord) -> io::Result<()> {
    let new = format!("{}.new", ProcessRecord::FILE);
    let content = serde_json::to_vec(record)?;
    directory.create(&new)?.write(0, &content)?;
    directory.rename(&new, ProcessRecord::FILE)
}
