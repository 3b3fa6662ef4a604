//! Proposals and linearizable reads (ReadIndex). The leader runs them directly; other members
//! forward them to it.
//!
//! A command is retried only if the leader certainly did not accept it. If the leader may have
//! accepted it but did not respond, the outcome is reported as unknown.

use std::time::Duration;

use clusterkit_base::transport::RpcKind;
use clusterkit_base::{clock, command};
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::RaftId;
use clusterkit_core::planted;
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use tokio::time::Instant;

use crate::member::shared::Local;
use crate::messages::{ProposeAnswer, ReadAnswer};
use crate::options::REQUEST_TIMEOUT;
use crate::rpc::peers::CallError;
use crate::types::CommandBytes;

/// Delay before the next attempt to find a leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Local {
    pub(crate) async fn propose(&self, command: &Command) -> Result<Applied, ProposeError> {
        self.propose_encoded(self.encode(command)?).await
    }

    async fn propose_encoded(&self, command: CommandBytes) -> Result<Applied, ProposeError> {
        let deadline = clock::now() + self.options.propose_timeout;
        let mut obstacle = String::from("no leader is known");
        loop {
            if let Some(reason) = self.stop_reason() {
                return Err(ProposeError::Stopped { reason });
            }
            let left = deadline.saturating_duration_since(clock::now());
            if left.is_zero() {
                return Err(ProposeError::NoLeader { reason: obstacle });
            }
            let answer = match self.leader() {
                Some(leader) if leader == self.options.raft_id => {
                    self.propose_here(command.clone(), None, left).await
                }
                Some(leader) => match self.forward(leader, &command, left).await {
                    Ok(answer) => answer,
                    Err(not_taken) => {
                        obstacle = not_taken;
                        ProposeAnswer::NotLeader
                    }
                },
                None => ProposeAnswer::NotLeader,
            };
            match answer {
                ProposeAnswer::Done(Ok(applied)) => {
                    // Afterwards the caller finds its write in the view of this node.
                    self.wait_applied(applied.index.0, deadline).await;
                    return Ok(applied);
                }
                ProposeAnswer::Done(Err(rejected)) => return Err(ProposeError::Rejected(rejected)),
                ProposeAnswer::Unknown(reason) => return Err(ProposeError::Unknown { reason }),
                ProposeAnswer::NotLeader => {
                    tokio::time::sleep_until(deadline.min(clock::now() + RETRY_DELAY)).await;
                }
            }
        }
    }

    /// Appends `command` and waits for its commit, if this member is the leader of `term`.
    pub(crate) async fn propose_as_leader(
        &self,
        term: u64,
        command: &Command,
    ) -> Result<Applied, ProposeError> {
        let command = self.encode(command)?;
        if let Some(reason) = self.stop_reason() {
            return Err(ProposeError::Stopped { reason });
        }
        let limit = self.options.propose_timeout;
        let deadline = clock::now() + limit;
        let mut views = self.view.subscribe();
        if views.borrow().leadership.term > term {
            return Err(ProposeError::NotLeading { term });
        }
        let answer = tokio::select! {
            biased;
            answer = self.propose_here(command.clone(), Some(term), limit) => answer,
            // The log of the next leader may or may not contain the command.
            _ = views.wait_for(|view| view.leadership.term > term) => {
                ProposeAnswer::Unknown(format!("the leadership of term {term} has ended"))
            }
        };
        planted!(DecisionOutlivesTerm if !matches!(answer, ProposeAnswer::Done(_)) => {
            return self.propose_encoded(command).await;
        });
        match answer {
            ProposeAnswer::Done(Ok(applied)) => {
                self.wait_applied(applied.index.0, deadline).await;
                Ok(applied)
            }
            ProposeAnswer::Done(Err(rejected)) => Err(ProposeError::Rejected(rejected)),
            ProposeAnswer::Unknown(reason) => Err(ProposeError::Unknown { reason }),
            ProposeAnswer::NotLeader => Err(ProposeError::NotLeading { term }),
        }
    }

    /// Writes `command` to the log if this member is the leader. With `decided_in`, the leader must
    /// also be in that term.
    pub(crate) async fn propose_here(
        &self,
        command: CommandBytes,
        decided_in: Option<u64>,
        limit: Duration,
    ) -> ProposeAnswer {
        let Some(term) = decided_in.or_else(|| self.own_term()) else {
            return ProposeAnswer::NotLeader;
        };
        let written = async {
            if decided_in.is_none()
                && let Some(lead) = self.missing_lead(term)
                && !matches!(self.write(lead, term).await, ProposeAnswer::Done(_))
            {
                return ProposeAnswer::NotLeader;
            }
            self.write(command, term).await
        };
        let written = tokio::time::timeout(limit, written).await;
        written
            .unwrap_or_else(|_| ProposeAnswer::Unknown(format!("not committed within {limit:?}")))
    }

    /// Writes `command` as the leader of `term`, and waits until it is applied.
    async fn write(&self, command: CommandBytes, term: u64) -> ProposeAnswer {
        let charged = match self.charge(&command, term).await {
            Ok(charged) => charged,
            Err(refused) => return refused,
        };
        let (responder, completed) = ProgressResponder::complete_only();
        let write = self.raft.write(command).responder(responder);
        if let Err(stopped) = write.with_leader(term).await {
            return ProposeAnswer::Unknown(stopped.to_string());
        }
        drop(charged);
        match completed.await {
            Ok(Ok(response)) => match response.data.0 {
                Some(result) => ProposeAnswer::Done(result),
                None => ProposeAnswer::Unknown(String::from("the entry was not a command")),
            },
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => ProposeAnswer::NotLeader,
            Ok(Err(error)) => ProposeAnswer::Unknown(error.to_string()),
            Err(stopped) => ProposeAnswer::Unknown(stopped.to_string()),
        }
    }

    /// Returns the current term, if this member is its leader.
    fn own_term(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.current_leader == Some(self.options.raft_id.0) {
            Some(metrics.current_term)
        } else {
            None
        }
    }

    /// Returns the `Lead` command that records this leader in the state, as long as the state still
    /// names an earlier leader. A command that arrives before the leader's own `Lead` must not
    /// overtake it. If `Lead` is then written twice, the second one changes nothing.
    fn missing_lead(&self, term: u64) -> Option<CommandBytes> {
        let named = self.view.current().state.term();
        if !(1..term).contains(&named) {
            return None;
        }
        let node = self.options.raft_id;
        let at = self.options.clock.wall();
        self.encode(&Command::Lead { node, term, at }).ok()
    }

    /// Sends `command` to `leader`. An error means that `leader` certainly did not accept it.
    async fn forward(
        &self,
        leader: RaftId,
        command: &CommandBytes,
        limit: Duration,
    ) -> Result<ProposeAnswer, String> {
        let address = self.known_address(leader);
        let called = self
            .peers
            .call(leader, address.as_deref(), RpcKind::Propose, command, limit);
        match called.await {
            Ok(ProposeAnswer::NotLeader) => Err(format!("member {leader} is not the leader")),
            Ok(answer) => Ok(answer),
            Err(CallError::Transport(error)) if error.had_no_effect() => Err(error.to_string()),
            Err(error) => Ok(ProposeAnswer::Unknown(error.to_string())),
        }
    }

    pub(crate) async fn read_barrier(&self) -> Result<(), ProposeError> {
        planted!(StaleRead => return Ok(()));
        let deadline = clock::now() + self.options.propose_timeout;
        let mut obstacle = String::from("no leader is known");
        loop {
            if let Some(reason) = self.stop_reason() {
                return Err(ProposeError::Stopped { reason });
            }
            let left = deadline.saturating_duration_since(clock::now());
            if left.is_zero() {
                return Err(ProposeError::NoLeader { reason: obstacle });
            }
            let answer = match self.leader() {
                Some(leader) if leader == self.options.raft_id => {
                    self.read_index_within(left).await
                }
                Some(leader) => {
                    let address = self.known_address(leader);
                    let limit = left.min(REQUEST_TIMEOUT);
                    self.peers
                        .call(leader, address.as_deref(), RpcKind::ReadBarrier, &(), limit)
                        .await
                        .unwrap_or_else(|error| ReadAnswer::NotLeader(error.to_string()))
                }
                None => ReadAnswer::NotLeader(String::from("no leader is known")),
            };
            match answer {
                ReadAnswer::Index(index) => {
                    if self.wait_applied(index, deadline).await {
                        return Ok(());
                    }
                    obstacle = format!("log entry {index} is not applied here yet");
                }
                ReadAnswer::NotLeader(reason) => {
                    obstacle = reason;
                    tokio::time::sleep_until(deadline.min(clock::now() + RETRY_DELAY)).await;
                }
            }
        }
    }

    /// Returns the read index, which a linearizable read must have applied, if this member can
    /// confirm that it is the leader.
    pub(crate) async fn read_index_within(&self, limit: Duration) -> ReadAnswer {
        let confirmed = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
        match tokio::time::timeout(limit, confirmed).await {
            Ok(Ok((read, _))) => ReadAnswer::Index(read.log_id().index()),
            Ok(Err(error)) => ReadAnswer::NotLeader(error.to_string()),
            Err(_) => ReadAnswer::NotLeader(format!("leadership not confirmed within {limit:?}")),
        }
    }

    /// Returns the leader that Raft knows. The view usually shows a new leader a little later than
    /// Raft does, but shows it earlier while Raft waits for the disk.
    pub(crate) fn leader(&self) -> Option<RaftId> {
        let metrics = self.raft.metrics();
        let viewed = self.view.read(|view| view.leadership);
        let metrics = metrics.borrow_watched();
        if viewed.term > metrics.current_term {
            viewed.leader
        } else {
            metrics.current_leader.map(RaftId)
        }
    }

    /// Waits until the view has applied `index`. Returns `false` if that takes longer than
    /// `deadline`.
    pub(crate) async fn wait_applied(&self, index: u64, deadline: Instant) -> bool {
        let mut views = self.view.subscribe();
        let applied = views.wait_for(|view| view.applied.0 >= index);
        matches!(tokio::time::timeout_at(deadline, applied).await, Ok(Ok(_)))
    }

    fn known_address(&self, member: RaftId) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let node = metrics.membership_config.get_node(&member.0);
        node.map(|node| node.addr.clone())
    }

    fn stop_reason(&self) -> Option<String> {
        if let Some(reason) = self.failure() {
            return Some(reason);
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    }

    /// Encodes `command` for the log. Fails if it is too large, or if a member runs a build that
    /// does not know the command yet.
    fn encode(&self, command: &Command) -> Result<CommandBytes, ProposeError> {
        command::encode(command, &self.view.current().state).map(CommandBytes)
    }
}
