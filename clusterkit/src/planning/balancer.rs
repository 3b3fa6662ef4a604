//! [`LoadBalancer`]: the leader's task that samples the load of all nodes, and proposes the
//! commands that `clusterkit_core::load` derives from the samples.
//!
//! The leader polls the nodes. So all reports of one sample cover the same period, and a follower
//! needs no timer.

mod messages;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use clusterkit_base::clock::Clock;
use clusterkit_core::command::Command;
use clusterkit_core::id::RaftId;
use clusterkit_core::load::rules::{LoadBook, LoadReport, Sketch, Summary};
use clusterkit_core::state::ClusterState;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::config::options::Settings;
use crate::member::control::names;
use crate::member::parts::SharedParts;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::rt::runtime::Runtimes;
use crate::telemetry::meter::Meter;
use crate::telemetry::metrics::Measured;
use messages::LoadRequest;
pub(crate) use messages::PROTOCOL;

/// The timeout for a report is the sampling interval, clamped to these bounds. A report is never
/// requested twice.
const REPORT_TIMEOUTS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));

/// The number of nodes that are asked at the same time.
const REPORTS_AT_ONCE: usize = 128;

/// How often a new leader checks whether the Raft log has recorded its term.
const NAMED_POLL: Duration = Duration::from_millis(50);

/// The load of this node and, on the leader, the balancing of all nodes.
pub(crate) struct LoadBalancer {
    pub(crate) meter: Meter,
    /// The load of the whole cluster, while this node is the leader.
    book: ArcSwapOption<LoadBook>,
    leads: Notify,
    settings: Arc<Settings>,
    runtimes: Runtimes,
    clock: Arc<dyn Clock>,
    raft: Arc<RaftHandle>,
    transport: Arc<Routes>,
    measured: Arc<Measured>,
}

impl LoadBalancer {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        let settings = &shared.settings;
        let sketch = Sketch::new(
            settings.environment.entropy.number(),
            settings.load.hot_key_names,
        );
        Self {
            meter: Meter::new(sketch, shared.clock.now()),
            book: ArcSwapOption::empty(),
            leads: Notify::new(),
            settings: Arc::clone(&shared.settings),
            runtimes: shared.runtimes.clone(),
            clock: Arc::clone(&shared.clock),
            raft: Arc::clone(&shared.raft),
            transport: Arc::clone(&shared.transport),
            measured: Arc::clone(&shared.measured),
        }
    }

    /// Notifies the task that this node has gained or lost the leadership.
    pub(crate) fn leadership_changed(&self) {
        self.leads.notify_one();
    }

    /// Samples and balances the load whenever this node is the leader. Never returns.
    pub(crate) async fn balance_load(&self) {
        loop {
            let leadership = self.raft.view().leadership;
            if leadership.is_leader {
                self.lead_load(leadership.term).await;
            } else {
                self.leads.notified().await;
            }
            self.book.store(None);
            self.measured.load.set_imbalance(None);
        }
    }

    /// Returns the state, unless the leadership of `term` has ended.
    fn state_in(&self, term: u64) -> Option<Arc<ClusterState>> {
        let view = self.raft.view();
        let leads = view.leadership.is_leader && view.leadership.term == term;
        leads.then(|| Arc::clone(&view.state))
    }

    async fn lead_load(&self, term: u64) {
        let interval = self.settings.load.interval;
        let mut book = LoadBook::new(interval);
        while let Some(state) = self.state_in(term) {
            if state.cluster().is_none() || state.term() < term {
                sleep(NAMED_POLL).await;
                continue;
            }
            let own = self.settings.load.balancing;
            let own = own.filter(|balancing| {
                *balancing != state.balancing() && !state.is_balancing_chosen()
            });
            drop(state);
            if let Some(balancing) = own {
                let command = Command::SetBalancing {
                    balancing,
                    is_chosen: false,
                    at: self.clock.wall(),
                    by: None,
                };
                self.propose_about_load(term, command).await;
            }
            tokio::select! {
                () = sleep(interval) => {}
                () = self.leads.notified() => continue,
            }
            if let Some(newer) = self.sample(term, &book).await {
                book = newer;
            }
        }
    }

    /// Takes a sample, and acts on it. Returns a copy of `book` that includes the sample.
    async fn sample(&self, term: u64, book: &LoadBook) -> Option<LoadBook> {
        let state = self.state_in(term)?;
        let live = state.nodes().filter(|node| node.status.is_live());
        let reports = self
            .collect_reports(live.map(|node| node.raft_id).collect())
            .await;
        let state = self.state_in(term)?;
        let now = self.clock.wall();
        let mut book = book.clone();
        let strategy = Arc::clone(&self.settings.strategy);
        let deciding = self.settings.environment.execution.run(move || {
            let is_due = book.add(&state, reports, now);
            let command = book.decide(&state, &*strategy, is_due, now);
            let summary = Summary::new(&state, &book, None, now);
            (book, command, (summary.imbalance, summary.bound))
        });
        let decided = deciding.await.inspect_err(|panic| {
            tracing::error!(%panic, "could not evaluate a load sample");
        });
        let (book, command, imbalance) = decided.ok()?;
        self.book.store(Some(Arc::new(book.clone())));
        self.measured.load.set_imbalance(Some(imbalance));
        if let Some(command) = command {
            self.propose_about_load(term, command).await;
        }
        Some(book)
    }

    async fn collect_reports(&self, nodes: Vec<RaftId>) -> Vec<(RaftId, LoadReport)> {
        let limit = (self.settings.load.interval).clamp(REPORT_TIMEOUTS.0, REPORT_TIMEOUTS.1);
        let ask = |node| async move {
            let report = self.ask_about_load(node, LoadRequest::Sample, limit).await;
            let report =
                report.inspect_err(|error| tracing::debug!(%node, %error, "no load report"));
            Some((node, report.ok()?))
        };
        let reports = stream::iter(nodes)
            .map(ask)
            .buffer_unordered(REPORTS_AT_ONCE);
        reports
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Proposes `command`. If the proposal fails, a later sample produces the command again.
    async fn propose_about_load(&self, term: u64, command: Command) {
        if let Err(error) = self.raft.propose_as_leader(term, command.clone()).await {
            tracing::debug!(%error, "a proposal of the balancer failed");
            return;
        }
        match command {
            Command::LoadPlan { steps, .. } => {
                let copies = steps.iter().filter(|step| step.is_copy).count();
                let handovers = steps.len() - copies;
                let swaps = copies / 2;
                tracing::info!(handovers, swaps, "balancing the load");
                self.measured.load.count_steps(handovers, swaps);
            }
            Command::SetNearlyFull { nodes, .. } if nodes.is_empty() => {
                tracing::info!("no node is nearly full any more");
            }
            Command::SetNearlyFull { nodes, .. } => tracing::warn!(
                nodes = names(&self.raft.view(), &nodes),
                "nearly full: new replicas go to other nodes"
            ),
            _ => {}
        }
    }
}
