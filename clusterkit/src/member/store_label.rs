//! Renews the label that this node keeps in the application's store.
//!
//! With the label, the node checks whether the store still has the data that the cluster expects.
//! `clusterkit_core::store` defines the label, and `clusterkit_core::state` decides what happens if
//! the label does not match.

use std::io;

use clusterkit_base::storage::Identity;
use clusterkit_core::store::{Label, StoreSpec};

use crate::config::options::Settings;
use crate::error::StartError;

/// Renews the label in the application's store for the process of `identity`. Returns the
/// description of the store for the cluster, or `None` if the application has set no store.
pub(crate) async fn renew(
    settings: &Settings,
    identity: &Identity,
) -> Result<Option<StoreSpec>, StartError> {
    let Some(store) = settings.store.clone() else {
        return Ok(None);
    };
    let disk = identity.disk;
    let start = identity.incarnation.count;
    let renewed = settings.environment.execution.run(move || {
        let found = store.read_label().map_err(|error| ("read", error))?;
        // A text that no node has written counts as no label.
        let found = found.and_then(|text| text.parse().ok());
        let label = Label::next(found, disk, start);
        let written = store.write_label(&label.to_string());
        written.map_err(|error| ("written", error))?;
        let mut spec = label.spec();
        if store
            .read_label()
            .map_err(|error| ("read", error))?
            .is_none()
        {
            spec.since = StoreSpec::VOLATILE;
        }
        Ok::<_, (&'static str, io::Error)>(spec)
    });
    let failed = |doing, source| StartError::Store { doing, source };
    match renewed.await {
        Ok(Ok(spec)) => Ok(Some(spec)),
        Ok(Err((doing, error))) => Err(failed(doing, Box::new(error))),
        Err(panicked) => Err(failed("renewed", panicked.into())),
    }
}
