//! The programs of release 92b8cec7.

mod docs;
pub mod example_template;
pub mod example_service;
pub mod bin_chat;
pub mod bin_copies;
pub mod bin_embed;
pub mod bin_hooks;
pub mod bin_kv;
pub mod bin_lose_authority;
pub mod bin_measure;
pub mod bin_own_replication;
pub mod kv;
pub mod legacy_store;
pub mod example_cache;
pub mod example_notes;
pub mod example_queue;
pub mod example_scheduler;
pub mod example_seats;
pub mod example_failover;
