//! [`SlowNodes`]: the tasks and messages that detect a slow node. Nodes report delays to the
//! leader, which runs rounds of probes, in which nodes take measurements.
//! `clusterkit_core::slowness` makes the decisions, and `member/delays.rs` collects what
//! `clusterkit-replica` measures.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock::Clock;
use clusterkit_base::transport::RpcKind;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::Command;
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::RaftId;
use clusterkit_core::slowness::{
    DELAY_MIN, GroupSamples, OutlierDetector, ProbeGroup, ROUND, Sample,
};
use clusterkit_core::text::canonical_name;
use clusterkit_core::time::Instant;
use futures_util::StreamExt as _;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::config::options::Settings;
use crate::member::codec::{decode, encode};
use crate::member::delays::Delays;
use crate::member::delays::distance;
use crate::member::local::LocalNode;
use crate::member::parts::SharedParts;
use crate::member::raft::RaftHandle;
use crate::peers::messenger::Messenger;
use crate::peers::relays::{self, RelayRequest};
use crate::rt::runtime::Runtimes;
use crate::rt::runtime::run_on;

pub(crate) const PROTOCOL: &str = "clusterkit-slowness-1";
const KIND: RpcKind = RpcKind::Program;

/// The delays within this time count as one incident.
const INCIDENT: Duration = Duration::from_millis(100);

/// The pause after a report.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// An incident is reported only if the previous incident was at most this long ago.
const REPEATED_WITHIN: Duration = Duration::from_secs(30);

/// The pause between two pings to one peer, and their timeout, which allows for two
/// retransmissions.
const PING_PAUSE: Duration = Duration::from_millis(20);
const PING_TIMEOUT: Duration = Duration::from_millis(700);

/// The pause before each measurement of a distance, so that a large cluster does not open all
/// connections at once.
const DISTANCE_PAUSE: Duration = Duration::from_millis(150);

/// How long a round waits for its last ping or sample beyond the usual round trip. Lost packets
/// must not delay the verdict.
const OVERTIME: Duration = Duration::from_millis(150);

/// The backoff after a verdict was refused.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
pub(crate) enum SlownessRequest {
    /// To the leader: the nodes that have delayed writes, and for how long.
    Report(Vec<(RaftId, Duration)>),
    /// From the leader. The response is a [`Sample`].
    Measure(ProbeGroup),
}

/// The search for a slow node.
pub(crate) struct SlowNodes {
    /// The outlier detector. It has state only while this node is the leader.
    outliers: Mutex<OutlierDetector>,
    round_due: Notify,
    settings: Arc<Settings>,
    runtimes: Runtimes,
    clock: Arc<dyn Clock>,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    messenger: Arc<Messenger>,
    delays: Arc<Delays>,
}

impl SlowNodes {
    pub(crate) fn new(
        shared: &SharedParts,
        messenger: &Arc<Messenger>,
        delays: &Arc<Delays>,
    ) -> Self {
        Self {
            outliers: Mutex::default(),
            round_due: Notify::new(),
            settings: Arc::clone(&shared.settings),
            runtimes: shared.runtimes.clone(),
            clock: Arc::clone(&shared.clock),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            messenger: Arc::clone(messenger),
            delays: Arc::clone(delays),
        }
    }

    /// Starts the rounds of probes on the leader, unless they run already.
    pub(crate) fn start_rounds(&self) {
        self.round_due.notify_one();
    }

    /// Returns how much longer a request to `peer` `took` than the distance explains. Between two
    /// zones, a round trip up to `tolerated` always counts as distance.
    pub(crate) fn delay_beyond_distance(
        &self,
        peer: RaftId,
        took: Duration,
        tolerated: Duration,
    ) -> Option<Duration> {
        let view = self.raft.view();
        let me = view.state.node(self.local.raft_id()?)?;
        let peer = view.state.node(peer)?;
        let shortest = self.delays.record_round_trip(peer, took);
        let zones = [canonical_name(&me.zone), canonical_name(&peer.zone)];
        Some(took.saturating_sub(distance(zones, shortest, tolerated)))
    }

    /// Measures the distance to each new member, before its network can turn slow. Never returns.
    pub(crate) async fn measure_distances(&self) {
        loop {
            let view = self.raft.view();
            let version = view.version;
            let mut peers = Vec::new();
            // Only clusterkit-replica reports write delays, and it enforces min_in_sync. Other
            // applications need no pings.
            if view.state.enforces_min_in_sync() && view.state.finds_slow_nodes() {
                peers = self.delays.unmeasured(&view.state);
                peers.retain(|peer| Some(peer.raft_id) != self.local.raft_id());
            }
            drop(view);
            for peer in peers {
                sleep(DISTANCE_PAUSE).await;
                // The first ping opens the connection.
                if self.ping(peer.raft_id, PING_TIMEOUT).await.is_ok()
                    && let Ok(took) = self.ping(peer.raft_id, PING_TIMEOUT).await
                {
                    self.delays.record_round_trip(&peer, took);
                }
            }
            sleep(DISTANCE_PAUSE).await;
            self.raft.control().changed_for(version, None).await;
        }
    }

    /// Returns the time until the response, or until the failure.
    async fn ping(&self, peer: RaftId, limit: Duration) -> Result<Duration, Duration> {
        let sent_at = self.clock.now();
        let ping = encode(KIND, &RelayRequest::Ping);
        let response = self
            .messenger
            .ask(peer, relays::PROTOCOL, &ping, limit)
            .await;
        let took = self.clock.now().saturating_since(sent_at);
        response.map(|_| took).map_err(|_| took)
    }

    /// Tells the leader about repeated delays. Never returns.
    pub(crate) async fn report_delays(self: &Arc<Self>) {
        let mut repeated_until = Instant::ZERO;
        loop {
            self.delays.noticed.notified().await;
            sleep(INCIDENT).await;
            let delays = self.delays.take_delays();
            let view = self.raft.view();
            let now = self.clock.now();
            if !delays.is_empty()
                && now < std::mem::replace(&mut repeated_until, now + REPEATED_WITHIN)
                && let Some(leader) = view
                    .leadership
                    .leader
                    .filter(|_| view.state.finds_slow_nodes())
            {
                self.send_request(leader, SlownessRequest::Report(delays))
                    .await;
                sleep(REPORT_INTERVAL).await;
            }
        }
    }

    /// Runs rounds of probes while this node is the leader and some node is suspected of being
    /// slow, or is marked slow. Never returns.
    pub(crate) async fn detect_outliers(self: &Arc<Self>) {
        loop {
            self.round_due.notified().await;
            while let Some(pause) = self.run_round().await {
                sleep(pause).await;
            }
            *self.outliers() = OutlierDetector::default();
        }
    }

    fn outliers(&self) -> MutexGuard<'_, OutlierDetector> {
        self.outliers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the pause before the next round, or `None` if none is due.
    async fn run_round(self: &Arc<Self>) -> Option<Duration> {
        let view = Some(self.raft.view()).filter(|view| view.leadership.is_leader)?;
        let group = self.outliers().next_group(&view.state, self.clock.now());
        let round = match group {
            Some(group) => self.collect_samples(group).await,
            None => view.state.live_slow_node().map(|_| GroupSamples::new())?,
        };
        tracing::trace!(?group, ?round, "probed for a slow node");
        let view = self.raft.view();
        let command = self.outliers().handle_round(
            &view.state,
            &*self.settings.strategy,
            round,
            self.clock.wall(),
        );
        let term = view.leadership.term;
        if let Some(command) = command.filter(|_| view.state.term() >= term) {
            match self.commit_verdict(term, &command).await {
                Err(error) => tracing::debug!(%error, "could not record the result of a round yet"),
                Ok(()) => {
                    if let Command::MarkSlow {
                        node,
                        resource: None,
                        ..
                    } = command
                    {
                        tracing::info!(
                            node = view.state.name_of(node),
                            "a slow node is fast again"
                        );
                    }
                }
            }
        }
        Some(self.outliers().pause(&view.state))
    }

    /// Proposes `command`, and retries for the length of a round. A leader with a slow network
    /// refuses proposals much of the time, because its Raft lease expires between two heartbeats.
    async fn commit_verdict(&self, term: u64, command: &Command) -> Result<(), ProposeError> {
        let deadline = self.clock.now() + ROUND;
        loop {
            match self.raft.propose_as_leader(term, command.clone()).await {
                Err(ProposeError::NotLeading { .. }) if self.clock.now() < deadline => {
                    sleep(RETRY_BACKOFF).await
                }
                result => return result.map(drop),
            }
        }
    }

    async fn collect_samples(self: &Arc<Self>, group: ProbeGroup) -> GroupSamples {
        let samples = group.map(|node| async move {
            let response = self
                .send_request(node, SlownessRequest::Measure(group))
                .await?;
            Some((node, decode(KIND, &response).ok()?))
        });
        let mut samples = FuturesUnordered::from_iter(samples);
        let mut round = GroupSamples::new();
        // A round lasts its full time even if all requests fail at once.
        let shortest = sleep(ROUND);
        // The samples of two witnesses are enough to find a slow network. But if this leader is the
        // slow node, a late sample may come from a witness, so stop early only if the missing node
        // is suspected.
        while !self.outliers().suspects_missing_node(&round)
            && let Some(sample) = samples.next().await
        {
            round.extend(sample);
        }
        let last = timeout(
            self.settings.timing.raft_heartbeat * 2 + OVERTIME,
            samples.next(),
        )
        .await;
        round.extend(last.ok().flatten().flatten());
        shortest.await;
        round
    }

    async fn send_request(
        self: &Arc<Self>,
        node: RaftId,
        request: SlownessRequest,
    ) -> Option<Bytes> {
        let limit = ROUND * 2;
        if self.local.raft_id() == Some(node) {
            return timeout(limit, self.handle_request(node, request))
                .await
                .ok();
        }
        self.messenger
            .ask(node, PROTOCOL, &encode(KIND, &request), limit)
            .await
            .ok()
    }

    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        from: RaftId,
        request: SlownessRequest,
    ) -> Bytes {
        match request {
            SlownessRequest::Report(delays) => {
                tracing::trace!(%from, ?delays, "writes are delayed");
                for (accused, delay) in delays {
                    self.outliers()
                        .handle_report(from, accused, delay, self.clock.now());
                }
                self.start_rounds();
                Bytes::new()
            }
            SlownessRequest::Measure(group) => {
                // Measure on the thread that responds to pings, because its stalls distinguish a
                // lack of CPU from a slow network.
                let sample = run_on(&self.runtimes.messages, Arc::clone(self).measure(group)).await;
                encode(KIND, &sample)
            }
        }
    }

    async fn measure(self: Arc<Self>, group: ProbeGroup) -> Sample {
        let now = self.clock.now();
        let bytes = self.delays.bytes();
        self.delays.begin_round(now);
        let peers = group
            .into_iter()
            .filter(|node| Some(*node) != self.local.raft_id());
        let pings = join_all(peers.map(|peer| self.time_pings(peer, now + ROUND)));
        let (pings, stalls) = join(pings, self.time_stalls(now + ROUND)).await;
        let mut sample = Sample::default();
        sample.pings = pings.into_iter().flatten().collect_tree();
        sample.stalls = stalls;
        sample.fsyncs = self.delays.fsync_times(self.clock.now());
        sample.bytes = self.delays.bytes().wrapping_sub(bytes);
        sample
    }

    /// Pings `peer` until the time `until`, and returns the delays. Returns `None` for a peer that
    /// never responds: it is paused, dead or cut off, which other mechanisms handle.
    async fn time_pings(&self, peer: RaftId, until: Instant) -> Option<(RaftId, Vec<Duration>)> {
        let mut delays = Vec::new();
        let mut fastest = None;
        while self.clock.now() < until {
            let usual = fastest.unwrap_or(PING_TIMEOUT);
            let limit = (until + usual + OVERTIME)
                .saturating_since(self.clock.now())
                .min(PING_TIMEOUT);
            let result = self.ping(peer, limit).await;
            let (Ok(took) | Err(took)) = result;
            if result.is_ok() {
                fastest = Some(usual.min(took));
            }
            if result.is_ok() || took >= limit {
                delays.extend(self.delay_beyond_distance(
                    peer,
                    took,
                    self.settings.timing.raft_heartbeat,
                ));
            }
            sleep(PING_PAUSE).await;
        }
        fastest.map(|_| (peer, delays))
    }

    async fn time_stalls(&self, until: Instant) -> Vec<Duration> {
        let mut stalls = Vec::new();
        let tick = DELAY_MIN / 2;
        while self.clock.now() < until {
            let due = self.clock.now() + tick;
            sleep(tick).await;
            stalls.push(self.clock.now().saturating_since(due));
        }
        stalls
    }
}
