//! Refuses the start of a node whose options would lose data. `Options::validate` cannot make these
//! checks, because a library such as `clusterkit-replica` completes the options after the
//! validation.

use clusterkit_core::config::ConfigError;
use clusterkit_core::hooks::HookKind;
use clusterkit_core::store::StoreSpec;

use crate::config::options::Settings;
use crate::error::StartError;

/// Fails if the application handles partition changes but has declared no store. Without a store, a
/// node that has lost the application's data would count as in sync.
pub(super) fn check_store_is_declared(settings: &Settings) -> Result<(), StartError> {
    let is_declared = settings.store.is_some() || settings.is_stateless;
    if is_declared || !settings.hooks.handles(HookKind::PartitionChange) {
        return Ok(());
    }
    let limit = "set for an application with the hook `on_partition_change`: call \
                 `Options::store` with its storage, or with `Volatile` for data in memory, or \
                 call `Options::stateless` if the hook moves no data";
    Err(StartError::Config(ConfigError::new("store", "", limit)))
}

/// Fails if the application has a durable store but no hook for partition changes. Without the
/// hook, partitions would move without the data in `store`.
pub(super) fn check_store_is_moved(
    settings: &Settings,
    store: Option<StoreSpec>,
) -> Result<(), StartError> {
    let is_durable = store.is_some_and(|store| !store.is_volatile());
    if !is_durable || settings.hooks.handles(HookKind::PartitionChange) {
        return Ok(());
    }
    let limit = "set with `on_partition_change` for an application with a store, or its \
                 partitions would move without their data";
    Err(StartError::Config(ConfigError::new("hooks", "", limit)))
}

/// Fails if the control plane needs a cluster name and none is set. With the default name, a new
/// node could join the cluster of another deployment on the same control plane.
pub(super) fn check_cluster_is_named(settings: &Settings) -> Result<(), StartError> {
    let engine = settings.engine.as_ref();
    let engine = engine.filter(|engine| engine.needs_cluster_name());
    let Some(engine) = engine.filter(|_| settings.fixed.cluster_name.is_none()) else {
        return Ok(());
    };
    let limit = format_args!(
        "set (CLUSTERKIT_CLUSTER_NAME) to a name that no other cluster on this {} has. A cluster \
         that has begun without one is named `{}`",
        engine.name(),
        settings.config.name
    );
    let error = ConfigError::new("cluster_name", "", limit);
    Err(StartError::Config(error))
}
