//! Asks the primary which position a replica must have applied for a read with bounded staleness.
//! `handlers` responds.

use std::time::Duration;

use clusterkit::id::PartitionId;

use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::net::envelope::{Request, Response};
use crate::position::Position;
use crate::replication::Replication;

/// The backoff before a request for the read index is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

impl Replication {
    /// Returns a read index: a position that covers every write acknowledged `age` ago. Asks the
    /// primary unless the cached one is recent enough.
    pub(crate) async fn read_index(
        &self,
        partition: PartitionId,
        age: Duration,
    ) -> Result<Position, Error> {
        let begun = self.host.now();
        let known = self
            .partitions
            .peek(partition, |local| local.cached_read_index)
            .flatten();
        if let Some((requested_at, position)) = known
            && begun.saturating_since(requested_at) <= age
        {
            return Ok(position);
        }
        let requesting = async {
            loop {
                if let Some(primary) = self.host.primary(partition) {
                    let request = Request::Newest(partition);
                    // A primary that is frozen never responds, but its successor does.
                    let replaced = self.host.wait_until(|view| {
                        view.partition(partition)
                            .and_then(|record| record.primary())
                            != Some(primary)
                    });
                    tokio::select! {
                        biased;
                        response = self.peers.request(primary, &request, WAIT_TIMEOUT) => {
                            if let Ok(Response::Newest(position)) = response {
                                return position;
                            }
                        }
                        () = replaced => continue,
                    }
                }
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        };
        let newest = Box::pin(tokio::time::timeout(WAIT_TIMEOUT, requesting)).await;
        let newest = newest.map_err(|_| Error::TooOld { partition })?;
        self.partitions.peek(partition, |local| {
            local.cached_read_index = Some((begun, newest));
        });
        Ok(newest)
    }
}
