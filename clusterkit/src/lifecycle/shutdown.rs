//! Graceful shutdown, after which the cluster expects the node back, and [`ClusterKit::leave`],
//! after which it does not. An ephemeral node leaves in its shutdown.
//!
//! `clusterkit_core::member::departure` decides which commands announce a shutdown, and in which
//! order. This file proposes them under one deadline, waits for hooks and requests in progress, and
//! stops waiting when no other member keeps running.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::tasks::Ended;
use clusterkit_base::transport::PeerAddress;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::command::Command;
use clusterkit_core::control::{ProposeError, View};
use clusterkit_core::coordinator::promotions_without;
use clusterkit_core::health::Health;
use clusterkit_core::id::RaftId;
use clusterkit_core::member::departure::{Step, next_step};
use clusterkit_core::member::message::{JoinReply, JoinRequest, Refusal};
use clusterkit_core::member::{PeerReply, PeerRequest};
use clusterkit_core::node::Node;
use clusterkit_core::time::Instant;
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use crate::config::profile::{CLOSING, grace};
use crate::error::NodeError;
use crate::lifecycle::closing::Closing;
use crate::lifecycle::identity;
use crate::member::local::Phase;
use crate::node::inner::Inner;
use crate::node::{ClusterKit, Running};

/// How long a removed node keeps running while Raft still needs its vote.
const VOTE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long [`ClusterKit::leave`] may take by default.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often an ephemeral node logs the progress of its leave.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The delay before a failed proposal is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The interval at which the other members are polled for whether they keep running.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of members that are polled. Voters come first.
const POLLED_MAX: usize = 16;

/// The reason why [`ClusterKit::run_until_signal`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_enums,
    reason = "an application chooses its exit by it"
)]
pub enum StopCause {
    /// The process received SIGTERM or Ctrl-C. The node has stopped and is expected back, unless it
    /// is ephemeral.
    Signal,
    /// The process received a second signal before the node had stopped. The application should
    /// exit at once.
    SecondSignal,
    /// The node is no longer a member: it left, was removed, or a newer process of the same node
    /// has taken over. It has stopped.
    NotAMember,
}

impl ClusterKit {
    /// Waits for SIGTERM or Ctrl-C, then [shuts down](Self::shutdown). Also shuts down when this
    /// node is no longer a member. After a second signal, returns without waiting for the stop.
    ///
    /// # Examples
    /// ```no_run
    /// use clusterkit::{ClusterKit, Options};
    ///
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = ClusterKit::start(Options::new("node-1", "127.0.0.1:8080")).await?;
    /// // Serve requests in tasks of the application.
    /// node.run_until_signal().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - The node has failed and has stopped, for example because it cannot write its Raft log, or
    ///   was unreachable until the cluster [forgot](crate::Options::forget_delay) it. The process
    ///   should exit with an error, so that its supervisor starts it again.
    /// - The process cannot listen for signals. The node continues to run.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the node as it is: running, or stopping in the background. The
    /// process still catches the signals; call this function again to act on them.
    pub async fn run_until_signal(&self) -> std::io::Result<StopCause> {
        self.run_until_signal_with(async {}).await
    }

    /// Like [`Self::run_until_signal`], but runs `before_shutdown` between the signal and the
    /// shutdown, for example to [`leave`](Self::leave) the cluster. The node keeps serving
    /// meanwhile, and only a second signal ends the wait.
    ///
    /// # Errors
    /// The same as for [`Self::run_until_signal`].
    ///
    /// # Cancel safety
    /// The same as for [`Self::run_until_signal`].
    pub async fn run_until_signal_with(
        &self,
        before_shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> std::io::Result<StopCause> {
        let node = self.clone();
        // Listen for signals before anything else, because a signal may arrive at once.
        let mut signals = {
            let _node = self.inner.runtimes.node.enter();
            self.inner.signals.listen()?
        };
        let running = async move {
            let cause = tokio::select! {
                signal = signals.next() => {
                    tracing::info!(signal, "received a signal to stop");
                    StopCause::Signal
                }
                () = node.left() => StopCause::NotAMember,
            };
            let second_signal = async {
                // A platform sends its signal right after `clusterkit prestop` has made the node
                // leave, so that signal does not count as the second one.
                if cause == StopCause::NotAMember {
                    signals.next().await;
                }
                signals.next().await
            };
            let stopping = async {
                if cause == StopCause::Signal {
                    before_shutdown.await;
                }
                node.shutdown().await;
            };
            tokio::select! {
                () = stopping => cause,
                signal = second_signal => {
                    tracing::warn!(
                        signal,
                        "received a second signal: not waiting for the node to stop"
                    );
                    StopCause::SecondSignal
                }
            }
        };
        // This runs on the node's runtime, so it works even while the application blocks its own
        // runtime.
        let cause = self.inner.runtimes.run(running).await;
        match self.inner.local.fatal.get() {
            Some(error) => Err(std::io::Error::other(error.clone())),
            None => Ok(cause),
        }
    }

    /// Returns how long a [shutdown](Self::shutdown) may take: see
    /// [`Options::stop_limit`](crate::Options::stop_limit).
    #[must_use]
    pub fn stop_limit(&self) -> Duration {
        self.inner.settings.stop_limit
    }
}

impl Inner {
    /// Drains this node, and waits until the cluster has removed it.
    pub(crate) async fn leave(&self) -> Result<(), NodeError> {
        let limit = self.settings.leave_timeout.unwrap_or(LEAVE_TIMEOUT);
        let leaving = async {
            let view = self.view();
            let others = view
                .state
                .nodes()
                .any(|node| Some(node.raft_id) != self.local.raft_id() && node.status.is_live());
            if !others || self.local.phase() != Phase::Member {
                return Ok(());
            }
            self.planner
                .drain(&self.local.spec.id, true, true, None)
                .await?;
            if let Err(error) = self.raft.control().transfer_leadership().await {
                tracing::debug!(%error, "could not transfer leadership before leaving the cluster");
            }
            let mut phase = self.local.phase.subscribe();
            let mut view = self.view();
            while !self.local.was_removed(&view) {
                tokio::select! {
                    changed = self.raft.control().changed(view.version) => view = changed,
                    Ok(_) = phase.wait_for(|phase| *phase >= Phase::Left) => break,
                }
            }
            self.local.set_phase(Phase::Left);
            Ok(())
        };
        match tokio::time::timeout(limit, leaving).await {
            Ok(result) => result,
            Err(_) => Err(NodeError::Timeout {
                what: String::from("the data of this node to move to other nodes"),
                after: limit,
            }),
        }
    }

    /// Moves the data of this ephemeral node away and ends its membership, unless the node has
    /// failed or the other members stop too.
    async fn leave_before_stop(&self) {
        let leaving = async {
            let mut log_at = self.clock.now();
            while let Some(progress) = self.prestop.step(None).await {
                if self.clock.now() >= log_at {
                    tracing::info!("stopping: {progress}");
                    log_at = self.clock.now() + PROGRESS_INTERVAL;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let deserted = async {
            while self.ownership.has_lease()
                || tokio::time::timeout(PROGRESS_INTERVAL, self.until_others_stop())
                    .await
                    .is_err()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let mut health = self.health.subscribe();
        let is_down = health
            .wait_for(|health| health.reported.health == Health::Down)
            .map(drop);
        let limit = self.settings.leave_timeout.unwrap_or(Duration::MAX);
        let obstacle = tokio::select! {
            biased;
            () = self.local.cannot_leave.cancelled() => Some("this node has failed"),
            () = is_down => Some("this node reports itself as down"),
            () = leaving => None,
            // Kubernetes restarts crashed containers, and starts successors.
            () = deserted, if !self.settings.is_on_kubernetes => Some("too few other members run"),
            () = tokio::time::sleep(limit) => Some("leave_timeout has expired"),
        };
        if self.local.was_removed(&self.view()) {
            self.local.set_phase(Phase::Left);
        } else if let Some(reason) = obstacle {
            tracing::warn!(reason, "stopping without leaving the cluster");
        }
    }

    /// Stops the node: hands over its roles, waits for hooks and requests in progress, says
    /// goodbye, and closes its files.
    pub(crate) async fn stop(self: Arc<Self>, Running { server, loops }: Running) {
        if self.settings.application.is_ephemeral {
            self.leave_before_stop().await;
        }
        let limit = self.settings.stop_limit;
        let begun = self.clock.now();
        let grace_ends = begun + grace(limit);
        let phase = self.local.phase();
        // From here on this node is not ready.
        self.local.stopping.cancel();
        if phase == Phase::Member {
            let is_expected_back = !self.settings.application.is_ephemeral;
            tracing::info!(?limit, is_expected_back, "stopping");
            self.depart(grace_ends).await;
        }
        self.local.handed_over.cancel();
        // A node that has applied its own removal learns when its vote is no longer needed. A node
        // that only heard of it from the leader receives no more entries, and would wait in vain.
        if phase == Phase::Left && self.local.was_removed(&self.view()) {
            tracing::info!("waiting until the cluster no longer needs the vote of this node");
            let vote_removed = self.raft.control().vote_removed();
            if tokio::time::timeout(VOTE_REMOVAL_TIMEOUT, vote_removed)
                .await
                .is_err()
            {
                tracing::warn!("stopping although the cluster still needs the vote of this node");
            }
        }
        if phase == Phase::Left && self.was_forgotten().await {
            // End with an error, because a supervisor does not restart a process that seems to have
            // left on purpose.
            let error = "the cluster has forgotten this node while it was unreachable: start it \
                         again, and it joins as a new member";
            let _ = self.local.fatal.set(error.into());
        }
        self.ownership.end_lease().await;
        if let Err(error) = self.ownership.save_farewell() {
            tracing::warn!(
                %error,
                "could not save the farewell: the next leader waits until the lease expires"
            );
        }
        self.local.stop.cancel();
        let closing = Closing::new(begun, limit);
        let hooks_begin = self.clock.now();
        let for_hooks = closing.for_hooks(hooks_begin);
        for task in loops {
            let left = for_hooks.saturating_sub(self.clock.now().saturating_since(hooks_begin));
            if let Ended::Aborted = task.join_within(left).await {
                tracing::warn!(
                    ?limit,
                    "stopped waiting for hooks that did not finish in time"
                );
            }
        }
        let stopped = server
            .shutdown(closing.for_requests(self.clock.now()))
            .await;
        // Drop the application's service, because it may hold a handle to this node.
        self.program.store(None);
        if !stopped {
            tracing::warn!(
                ?limit,
                "aborted requests to this node that did not finish in time"
            );
        }
        let control = self.raft.control();
        if control.external().is_some() {
            // A leader resigns over the network. If that takes too long, the next leader has to
            // wait for a timeout.
            let left = closing.for_resignation(self.clock.now());
            let _ = tokio::time::timeout(left, control.shutdown()).await;
        } else {
            // Closing the files may overrun the deadline: it takes as long as the disk needs.
            control.shutdown().await;
        }
        if phase == Phase::Left
            && let Err(error) = identity::record_departure(&*self.local.storage)
        {
            tracing::warn!(
                %error,
                "could not record in the data directory that this node has left"
            );
        }
        self.local.storage.close();
        self.local.set_phase(Phase::Stopped);
        let took = self.clock.now().saturating_since(begun);
        tracing::info!(?took, "stopped");
    }

    /// Returns whether the cluster has forgotten this node: its membership ended although it did
    /// not leave and no operator removed it.
    async fn was_forgotten(&self) -> bool {
        let view = self.view();
        let member = self.local.raft_id();
        let Some(me) = member.and_then(|me| view.state.node_record(me)) else {
            return false;
        };
        let departure = view.state.departure(me);
        if self.local.was_removed(&view) || departure.is_leaving() {
            return departure.is_forgotten();
        }
        // Only the leader knows why the membership ended. This node may not know the leader, so it
        // asks several members.
        let others = view.state.nodes().filter(|node| node.raft_id != me.raft_id);
        let replies = others.take(POLLED_MAX).map(async |node| {
            let mut request = JoinRequest::new(self.local.spec.clone());
            request.member = member;
            let to = PeerAddress::member(node.raft_id, node.peer_address());
            let request = PeerRequest::Join(Box::new(request));
            self.request(&to, request, self.settings.stop_limit / CLOSING)
                .await
        });
        join_all(replies).await.iter().any(|reply| {
            matches!(
                reply,
                Ok(PeerReply::Join(JoinReply::Refused {
                    refusal: Refusal::Dismissed,
                    ..
                }))
            )
        })
    }

    fn left_until(&self, end: Instant) -> Duration {
        end.saturating_since(self.clock.now())
    }

    /// Hands over the roles of this node once its work has ended, and says goodbye. Gives up at the
    /// deadline `end`.
    async fn depart(&self, end: Instant) {
        let Some(me) = self.local.raft_id() else {
            return;
        };
        // Leave some of the time for the successors to take over.
        let work_ends = self.clock.now() + self.left_until(end) * 3 / 4;
        let what = "other members to take over the primaries and the Raft leadership of this node";
        let handing_over = self.hand_over(me, work_ends);
        let handed_over = self.while_others_stay(what, end, handing_over).await;
        // Hooks that have not begun yet wait for the next process.
        self.local.handed_over.cancel();
        self.ownership.guards.finish(self.left_until(end)).await;
        self.ownership.end_lease().await;
        if handed_over {
            let what = "the cluster to record that this node stops";
            self.while_others_stay(what, end, self.say_goodbye(me))
                .await;
        }
    }

    /// Waits for `work`, which needs other members, until `end` and only while enough of them keep
    /// running. Returns the result of `work`, or false if it did not finish.
    async fn while_others_stay(
        &self,
        what: &'static str,
        end: Instant,
        work: impl Future<Output = bool>,
    ) -> bool {
        tracing::info!(waits_for = what, "stopping");
        tokio::select! {
            biased;
            done = work => done,
            () = self.until_others_stop() => {
                tracing::info!(
                    "the other members have stopped or are stopping: not waiting for them"
                );
                false
            }
            () = tokio::time::sleep(self.left_until(end)) => {
                let limit = self.settings.stop_limit;
                tracing::warn!(
                    ?limit,
                    waited_for = what,
                    "the shutdown deadline (stop_limit) has passed: not waiting any longer"
                );
                false
            }
        }
    }

    /// Announces the shutdown. Waits until the work of this node as primary has ended, but at most
    /// until `work_ends`, and then until the node is not the leader. Returns whether the node
    /// should say goodbye.
    async fn hand_over(&self, me: RaftId, work_ends: Instant) -> bool {
        loop {
            let view = self.view();
            let left = self.left_until(work_ends);
            match self.next_step(me, &view, left.is_zero()) {
                Step::Announce => {
                    let at = self.clock.wall();
                    let command = Command::Stop {
                        node: me,
                        incarnation: self.local.spec.incarnation,
                        promotions: promotions_without(
                            &*self.settings.strategy,
                            &view.state,
                            me,
                            at,
                        ),
                        at,
                    };
                    if !self.propose_departure(command).await {
                        return false;
                    }
                }
                Step::AwaitSuccessors => {
                    let changed = self.raft.control().changed(view.version);
                    // The deadline is checked above.
                    let _ = tokio::time::timeout(left, changed).await;
                }
                Step::AwaitLeader => {
                    self.raft.control().changed(view.version).await;
                }
                Step::SayGoodbye => return true,
                Step::End => return false,
            }
        }
    }

    /// Tells the cluster that this process no longer issues ownership tokens.
    async fn say_goodbye(&self, me: RaftId) -> bool {
        loop {
            let view = self.view();
            if self.next_step(me, &view, true) == Step::End {
                return true;
            }
            let at = self.clock.wall();
            let command = Command::Goodbye {
                node: me,
                incarnation: self.local.spec.incarnation,
                promotions: promotions_without(&*self.settings.strategy, &view.state, me, at),
                at,
            };
            if !self.propose_departure(command).await {
                return false;
            }
        }
    }

    fn next_step(&self, me: RaftId, view: &View, hurries: bool) -> Step {
        let incarnation = self.local.spec.incarnation;
        let leads = view.leadership.is_leader;
        next_step(&view.state, me, incarnation, leads, hurries)
    }

    /// Proposes `command`. Returns false if the cluster refuses it, because a newer process of this
    /// node runs or the node was removed.
    async fn propose_departure(&self, command: Command) -> bool {
        match self.raft.propose(command).await {
            Ok(_) => true,
            Err(ProposeError::Rejected(rejected)) => {
                tracing::info!(
                    %rejected,
                    "this node was removed, or a newer process has taken over: not saying goodbye"
                );
                false
            }
            Err(error) => {
                tracing::debug!(
                    %error,
                    "could not announce the shutdown; retrying"
                );
                tokio::time::sleep(RETRY_PAUSE).await;
                true
            }
        }
    }

    /// Returns when no other member keeps running, or too few for a quorum. Needs two such results
    /// in a row, because a single connection may fail.
    async fn until_others_stop(&self) {
        let mut gone = 0;
        let mut stopping = BTreeSet::new();
        while gone < 2 {
            let stay = self.others_stay(&mut stopping).await;
            gone = if stay { 0 } else { gone + 1 };
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether enough other members keep running. Members that report that they are
    /// stopping are added to `stopping`.
    async fn others_stay(&self, stopping: &mut BTreeSet<RaftId>) -> bool {
        let view = self.view();
        let voters = self.raft.control().stats().voters;
        let votes = |node: &Node| voters.contains(&node.raft_id);
        let me = self.local.raft_id();
        let runs = |node: &Node| node.status.takes_part();
        let others = view.state.nodes().filter(|node| Some(node.raft_id) != me);
        let mut others: Vec<_> = others.filter(|node| votes(node) || runs(node)).collect();
        others.order_by_key(|node| !votes(node));
        others.truncate(POLLED_MAX);
        // The same timeout as for a heartbeat.
        let limit = self.settings.timing.leases.heartbeat * 3;
        let requests = others.iter().map(|node| {
            let address = self.transport.peer(node).address;
            async move {
                let response = tokio::time::timeout(limit, self.discovery.identify(&address)).await;
                (*node, response)
            }
        });
        let mut running = Vec::from_iter(me);
        let mut stays = false;
        for (node, response) in join_all(requests).await {
            let id = node.raft_id;
            match response {
                Ok(Ok(who)) if who.from.raft_id == Some(id) => {
                    if who.is_stopping {
                        stopping.insert(id);
                    }
                }
                // No process listens there, or another node does.
                Ok(_) => continue,
                // The machine may be busy, so the node counts as running unless it has said that it
                // stops.
                Err(_) if runs(node) && !stopping.contains(&id) => {}
                Err(_) => continue,
            }
            running.push(id);
            stays |= !stopping.contains(&id);
        }
        let votes = running.iter().filter(|node| voters.contains(node)).count();
        stays && (voters.is_empty() || votes * 2 > voters.len())
    }
}
