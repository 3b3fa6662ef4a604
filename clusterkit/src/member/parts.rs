//! [`SharedParts`]: the parts that most other parts of a node need.

use std::sync::Arc;

use clusterkit_base::clock::Clock;

use crate::config::options::Settings;
use crate::member::alarms::OwnAlarms;
use crate::member::handle::MemberHandle;
use crate::member::local::LocalNode;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::rt::runtime::Runtimes;
use crate::telemetry::metrics::Measured;
use crate::telemetry::notices::Notices;

/// Exists only while `node/inner.rs` builds the node. Each part keeps the handles that it uses.
pub(crate) struct SharedParts {
    pub(crate) settings: Arc<Settings>,
    pub(crate) runtimes: Runtimes,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(crate) transport: Arc<Routes>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) measured: Arc<Measured>,
    pub(crate) alarms: Arc<OwnAlarms>,
    pub(crate) member: Arc<MemberHandle>,
}
