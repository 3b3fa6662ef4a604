//! The measurements. Each module provides sections of the `report`, a subcommand, or both.

pub(super) mod agent;
pub(super) mod balancing;
pub(super) mod calls;
pub(super) mod failover;
pub(super) mod footprint;
pub(super) mod formation;
pub(super) mod idle;
pub(super) mod library;
pub(super) mod memory;
pub(super) mod objects;
pub(super) mod records;
pub(super) mod resp;
pub(super) mod services;
pub(super) mod slow_nodes;
pub(super) mod sqlite;
pub(super) mod steady;
pub(super) mod throughput;
pub(super) mod writes;
