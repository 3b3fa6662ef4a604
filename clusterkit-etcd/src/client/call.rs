//! [`Call`]: one gRPC call to etcd on an open connection, and the [`Watch`] that one of them
//! returns.

use std::future::ready;
use std::sync::Arc;

use clusterkit_http::http2::Http2Connection;
use futures_util::{StreamExt, stream};
use http::uri::PathAndQuery;
use tokio::sync::oneshot;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use super::messages::{
    AuthenticateRequest, AuthenticateResponse, EtcdId, KeyValue, ResponseHeader, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use super::{Connection, Credentials, ErrorKind, EtcdError};

/// The maximum size of a response.
const RESPONSE_MAX_BYTES: usize = 256 << 20;

/// The auth token from a login. `None` without credentials, or while etcd has authentication
/// disabled.
pub(super) type Token = Option<AsciiMetadataValue>;

/// What one gRPC call needs.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) url: String,
    pub(super) connection: Arc<Connection>,
    pub(super) token: Token,
    /// The expected etcd cluster. A response from any other etcd cluster is an error.
    pub(super) etcd: Option<EtcdId>,
}

impl Call {
    pub(super) async fn txn(self, txn: TxnRequest) -> Result<TxnResponse, EtcdError> {
        let response: TxnResponse = self.unary("/etcdserverpb.KV/Txn", txn).await?;
        self.note(response.header)?;
        Ok(response)
    }

    pub(super) async fn watch(self, create: WatchCreateRequest) -> Result<Watch, EtcdError> {
        let create_request = Some(create);
        // etcd's gRPC proxy ends a watch when its request stream ends, so the stream stays open
        // until the watch is dropped.
        let (open, dropped) = oneshot::channel();
        let requests = stream::iter([WatchRequest { create_request }])
            .chain(stream::once(dropped).filter_map(|request| ready(request.ok())));
        let (mut grpc, request) = self.prepare(requests);
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let response = grpc.streaming(request, path, ProstCodec::default()).await;
        let response = response.map_err(|status| EtcdError::of_status(&self.url, &status))?;
        let mut watch = Watch {
            responses: response.into_inner(),
            _requests: open,
            call: self,
        };
        // The first response has no events: it confirms or refuses the watch.
        watch.next().await?;
        Ok(watch)
    }

    pub(super) async fn log_in(&self, credentials: Credentials) -> Result<Token, EtcdError> {
        let request = AuthenticateRequest {
            name: credentials.user,
            password: credentials.password,
        };
        match self.unary("/etcdserverpb.Auth/Authenticate", request).await {
            Ok(AuthenticateResponse { token }) => {
                let invalid =
                    |_| EtcdError::new(ErrorKind::Other, &self.url, "its token is not ASCII");
                let mut token = AsciiMetadataValue::try_from(token).map_err(invalid)?;
                token.set_sensitive(true);
                Ok(Some(token))
            }
            // This is not an error, so that nodes can be given their password before the operator
            // enables authentication.
            Err(error) if error.to_string().contains("authentication is not enabled") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fails if `found` is another etcd cluster than the expected one.
    pub(super) fn check(&self, found: Option<EtcdId>) -> Result<(), EtcdError> {
        match self.etcd.zip(found) {
            Some((expected, found)) if expected != found => {
                let cause = format!("its id is {found}, not {expected}");
                let kind = ErrorKind::OtherCluster(found);
                Err(EtcdError::new(kind, &self.url, &cause))
            }
            _ => Ok(()),
        }
    }

    /// Records and checks which etcd cluster has responded. A gRPC proxy can change that within a
    /// connection.
    fn note(&self, header: Option<ResponseHeader>) -> Result<(), EtcdError> {
        let found = header.and_then(ResponseHeader::etcd);
        if let Some(found) = found {
            self.connection.set_etcd(found);
        }
        self.check(found)
    }

    fn prepare<M>(&self, message: M) -> (Grpc<Http2Connection>, Request<M>) {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        // Without this header, an etcd member that has lost its quorum leaves requests waiting and
        // watches silent.
        metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            metadata.insert("token", token.clone());
        }
        let grpc = Grpc::new(self.connection.http2.clone());
        (grpc.max_decoding_message_size(RESPONSE_MAX_BYTES), request)
    }

    async fn unary<M, R>(&self, path: &'static str, message: M) -> Result<R, EtcdError>
    where
        M: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        let (mut grpc, request) = self.prepare(message);
        let path = PathAndQuery::from_static(path);
        match grpc.unary(request, path, ProstCodec::default()).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(EtcdError::of_status(&self.url, &status)),
        }
    }
}

/// An open watch, which keeps its connection open. A watch on a frozen etcd member stays silent, so
/// the caller must also poll.
pub(crate) struct Watch {
    responses: Streaming<WatchResponse>,
    _requests: oneshot::Sender<WatchRequest>,
    call: Call,
}

impl Watch {
    /// Returns the changed keys of the next response. They cover whole revisions, in order, and the
    /// list may be empty. After an error, the watch has ended.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub(crate) async fn next(&mut self) -> Result<Vec<KeyValue>, EtcdError> {
        let url = &self.call.url;
        let response = self.responses.message().await;
        let response = response.map_err(|status| EtcdError::of_status(url, &status))?;
        let ended = || EtcdError::new(ErrorKind::Unavailable, url, "it ended a watch");
        let response = response.ok_or_else(ended)?;
        self.call.note(response.header)?;
        if response.compact_revision > 0 {
            let cause = format!("its history begins at {}", response.compact_revision);
            return Err(EtcdError::new(ErrorKind::Compacted, url, &cause));
        }
        if response.canceled {
            return Err(EtcdError::of_cancelled_watch(url, &response.cancel_reason));
        }
        Ok(response
            .events
            .into_iter()
            .filter_map(|event| event.kv)
            .collect())
    }
}
