//! Integration tests of `clusterkit-core`: one binary with one module per feature.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod cluster;
mod coordinator;
mod cost;
mod deadlines;
mod explain;
mod feature_level;
mod findings;
mod fitness;
mod generation;
mod halts;
mod handovers;
mod hashing;
mod intents;
mod may_stop;
mod min_in_sync;
mod oracle;
mod pauses;
mod placement;
mod plan_history;
mod platform;
mod primary_zones;
mod quorum_writes;
mod replacement;
mod replan;
mod scenarios;
mod security;
mod slow_nodes;
mod state;
mod state_exhaustive;
mod state_plans;
mod state_random;
mod status;
mod stops;
mod stores;
mod topology;
mod world;
