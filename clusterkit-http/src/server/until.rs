//! Ends a response of any kind early.

use futures_util::StreamExt;

use super::message::{Content, Response};

impl Response {
    /// Aborts a response without a known length when `end` returns its reason.
    #[must_use]
    pub fn until(
        mut self,
        end: impl Future<Output = &'static str> + Send + Unpin + 'static,
    ) -> Self {
        self.content = match self.content {
            Content::Stream(parts) => Content::Stream(parts.take_until(end).boxed()),
            #[cfg(feature = "tower")]
            Content::Body(body) if hyper::body::Body::size_hint(&body).exact().is_none() => {
                Content::Body(crate::tower::ending::until(body, end))
            }
            #[cfg(feature = "tower")]
            Content::Tunnel(tunnel) => {
                Content::Tunnel(tunnel.until(Box::pin(async { _ = end.await })))
            }
            bounded => bounded,
        };
        self
    }
}
