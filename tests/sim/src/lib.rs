//! ClusterKit's own tests in the simulator: its workloads, its models and its planted bugs.
//!
//! [`core_level`] runs only the sans-IO state machines, over an idealised Raft log: thousands of
//! nodes and hours of virtual time in seconds. [`balancing`] runs the load balancer. [`full`] runs
//! the complete product on the machines of `clusterkit-sim`, which is the part that applications
//! use too.
//!
//! `cargo xtask sim` runs many seeds in parallel processes, with the binary of this package.

pub mod balancing;
mod check_table;
pub mod core_level;
pub mod full;

pub use check_table::CheckTable;
