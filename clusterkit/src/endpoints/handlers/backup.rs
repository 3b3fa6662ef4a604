//! The endpoints below `/v1/backup` and `/v1/verify`. `clusterkit-client` calls them to perform a
//! backup, a restore or a verification. [`Snapshots`] gives them access to the replicated
//! partitions.

use std::sync::Arc;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::control::View;
use clusterkit_core::id::{Epoch, PartitionId};
use clusterkit_http::Method;
use clusterkit_http::api::backup::{
    FORMAT, ManifestDocument, PartitionContentDocument, UploadDocument, encode_custom_data,
};
use clusterkit_http::api::compat::HashConfigDocument;
use clusterkit_http::api::verify::VerifyDocument;
use clusterkit_http::api::{Problem, ProblemCode, rfc3339};
use clusterkit_http::server::{Request, Response};

use crate::config::snapshots::Snapshots;
use crate::endpoints::{ClusterApi, RouteResult, params};

impl ClusterApi {
    /// `GET /v1/backup`.
    pub(crate) async fn manifest(&self) -> RouteResult {
        let view = self.consistent_view().await?;
        let config = view.state.config();
        let document = ManifestDocument {
            format: FORMAT,
            epoch: view.state.epoch(),
            cluster: view.topology.cluster(),
            created_at: rfc3339(self.node.clock.wall()),
            settings: config.into(),
            hash: HashConfigDocument::describe(config.hash, config.partition_count),
            replicated: self.node.settings.answerers.snapshots.is_some(),
            balancing: view
                .state
                .is_balancing_chosen()
                .then(|| view.state.balancing()),
        };
        Ok(Response::json(200, &document))
    }

    /// `POST /v1/backup/epochs`.
    pub(crate) async fn raise_epochs(&self, request: &Request) -> RouteResult {
        /// This is far below the first integer that a JSON number cannot represent exactly.
        const EPOCH_MAX: u64 = 1 << 52;
        let above = Epoch(params::number(request, "above", 0, &(0..=EPOCH_MAX))?);
        self.adjust_cluster(request, &Adjustment::RaiseEpochs { above })
            .await
    }

    /// `GET /v1/backup/data`.
    pub(crate) async fn all_data(&self) -> RouteResult {
        let view = self.consistent_view().await?;
        Ok(Response::binary(200, encode_custom_data(&view.state)))
    }

    /// Checks that `partition` exists. Returns the interface to the snapshots, and the transfer
    /// number from the request.
    fn snapshots(
        &self,
        request: &Request,
        partition: PartitionId,
    ) -> Result<(Arc<dyn Snapshots>, u64), Problem> {
        let count = self.formed()?.view.topology.partition_count();
        if partition.value() >= count {
            let limit = format_args!("below {count}");
            return Err(Problem::invalid("partition", partition.value(), limit));
        }
        let snapshots = self
            .node
            .settings
            .answerers
            .snapshots
            .clone()
            .ok_or_else(|| {
                let message = "the application on this node does not use clusterkit-replica";
                Problem::new(ProblemCode::Rejected, message)
            })?;
        let transfer = params::number(request, "transfer", 0, &(0..=u64::MAX))?;
        Ok((snapshots, transfer))
    }

    /// `POST /v1/backup/checks/{partition}`.
    pub(crate) async fn check_snapshot(
        &self,
        request: &Request,
        partition: PartitionId,
    ) -> RouteResult {
        let (snapshots, transfer) = self.snapshots(request, partition)?;
        let offset = params::number(request, "offset", 0, &(0..=u64::MAX))?;
        let checking = snapshots.check(partition, transfer, offset, request.body().clone());
        let done = checking.await?;
        Ok(Response::json(200, &UploadDocument { done }))
    }

    /// `POST /v1/verify/{partition}`.
    pub(crate) async fn verify(&self, request: &Request, partition: PartitionId) -> RouteResult {
        let (snapshots, transfer) = self.snapshots(request, partition)?;
        let comparison = snapshots.compare(partition, transfer).await?;
        Ok(Response::json(200, &VerifyDocument { comparison }))
    }

    /// `GET`, `POST` and `PUT /v1/backup/partitions/{partition}`.
    pub(crate) async fn snapshot(&self, request: &Request, partition: PartitionId) -> RouteResult {
        let (snapshots, transfer) = self.snapshots(request, partition)?;
        let offset = params::number(request, "offset", 0, &(0..=u64::MAX))?;
        Ok(match request.method() {
            Method::Post => {
                let chunk = snapshots.download(partition, transfer, offset);
                Response::binary(200, chunk.await?)
            }
            Method::Put => {
                let chunk = request.body().clone();
                let run = params::number(request, "run", 0, &(0..=u64::MAX))?;
                let done = snapshots
                    .upload(partition, run, transfer, offset, chunk)
                    .await?;
                Response::json(200, &UploadDocument { done })
            }
            _ => {
                let empty = snapshots.is_empty(partition).await?;
                Response::json(200, &PartitionContentDocument { empty })
            }
        })
    }

    /// Returns a view with everything that was committed before the call.
    pub(crate) async fn consistent_view(&self) -> Result<Arc<View>, Problem> {
        let control = self.formed()?.control;
        control.read_barrier().await?;
        Ok(control.view())
    }
}
