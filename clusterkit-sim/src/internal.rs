//! The items beyond the API that ClusterKit's own tests need. These tests are the package
//! `sim-lab`, in `tests/sim`. Any release may change this module.

pub use crate::coverage::{Cause, begin as begin_checks};
pub use crate::full::availability::check_served;
pub use crate::full::bootstraps::draw as draw_bootstrap;
pub use crate::full::durability::Excuses;
pub use crate::full::equality::{COPIES_MAX, COPIES_PAUSE, await_equal, backups, check_equal};
pub use crate::full::external::{Configure, ETCD_HOST, EtcdSite, EtcdStep, Surroundings};
pub use crate::full::lasting::draw as draw_lasting;
pub use crate::full::losses::Verdict;
pub use crate::full::machine::Machine;
pub use crate::full::plan::{Plan, Setting};
pub use crate::full::policy::draw as draw_policy;
pub use crate::full::profiles::draw as draw_profile;
pub use crate::full::program::{Cast, HTTP_PORT, Verdicts};
pub use crate::full::scenes::{FAULTS_BEGIN, LONG, millis};
pub use crate::full::sim_clock::BEGINNING;
pub use crate::full::slow_nodes::draw as draw_slow_node;
pub use crate::full::thread::run_as;
pub use crate::run::nanos;
pub use crate::schedule::{LOG, UNCONFIRMED, crash};
pub use crate::seed_lists::SeedLists;
pub use crate::standing::{Standing, deadlines};
