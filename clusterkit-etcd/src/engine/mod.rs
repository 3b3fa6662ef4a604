//! The control plane on etcd: an ordered log of commands, and the election of a leader.
//!
//! Every node appends to the log itself, and follows it with a watch. Entries are ordered by their
//! revision in etcd. Safety rests on comparisons inside etcd's transactions, never on timers or on
//! etcd's leases:
//!
//! - Every write compares the *guard*: `log/root` has the value that the writer knows, and the last
//!   entry that the writer has applied still exists. So no node writes to a log that was trimmed,
//!   halted or restored without its knowledge.
//! - The leader's writes and confirmations also compare `log/leader`. A new term changes that key,
//!   so it is ordered after everything that the previous leader has committed or confirmed.
//! - A copy of etcd passes both comparisons. So these writes go only to the etcd cluster whose id
//!   the log has recorded, and a node that finds the log in another etcd cluster halts the log
//!   there.
//!
//! `layout` defines the keys, `append` and `follow` write and read the log, `election` and
//! `leadership` elect the leader, `snapshot` trims the log, and `recovery` recovers from a restore
//! of etcd.

mod append;
mod blob;
mod election;
mod follow;
mod handle;
mod known;
mod layout;
mod leadership;
mod link;
mod publisher;
mod recovery;
mod shared;
mod snapshot;
mod start;
mod supervisor;

use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_base::engine::{ControlEngine, EngineContext, EngineError, ExternalLog};

use crate::options::Etcd;
use follow::Follower;
use handle::EtcdLog;
use shared::Shared;

#[async_trait]
impl ControlEngine for Etcd {
    fn name(&self) -> &str {
        "etcd"
    }

    fn needs_cluster_name(&self) -> bool {
        !self.has_prefix()
    }

    async fn open(&self, context: EngineContext) -> Result<Arc<dyn ExternalLog>, EngineError> {
        let client = self
            .client()
            .map_err(|error| EngineError::Fatal(error.into()))?;
        let prefix = self.prefix_of(&context.cluster_name);
        let shared = Arc::new(Shared::new(client, &prefix, context));
        let position = recovery::load_checkpoint(&shared).await?;
        let follower = Follower::open(Arc::clone(&shared), position).await?;
        Ok(Arc::new(EtcdLog::start(shared, follower)))
    }
}
