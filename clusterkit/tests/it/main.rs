//! Nodes as users run them: real sockets, real files, several nodes in one process.
//!
//! `cargo xtask cluster-test` tests whole processes under kill -9 and SIGSTOP.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are tests; clippy exempts only the test functions themselves"
)]

mod adjust;
mod blocked;
mod bus;
mod certificates;
mod cluster;
mod copying;
mod data_watch;
mod delegation;
mod deltas;
mod directory;
mod dns;
#[cfg(unix)]
mod etcd;
#[cfg(unix)]
#[path = "../../../tests/etcd_server.rs"]
mod etcd_server;
#[path = "../../../tests/faulty_storage.rs"]
mod faulty_storage;
#[path = "../../../tests/few_files.rs"]
mod few_files;
mod fitness;
mod followers;
mod forwarding;
mod grpc;
#[path = "../../../tests/grpc_client.rs"]
mod grpc_client;
mod hasher;
mod hooks;
mod input;
mod jobs;
mod killed;
mod links;
mod load;
mod logs;
mod metrics;
mod nginx;
mod notices;
mod observers;
mod openapi;
mod operations;
mod overload;
mod ownership;
mod platform;
mod proxy;
mod quorum_lost;
mod raft_disk;
mod ready;
mod refusals;
mod restart;
mod rotation;
mod rules;
mod secured;
mod seeds;
mod services;
mod status;
mod stepped_clock;
mod stopping;
mod stores;
mod supervisor;
mod support;
mod suspend;
mod test_cluster;
mod tower;
mod traces;
mod transport_suite;
mod transports;
mod work;
