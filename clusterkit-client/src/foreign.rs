//! [`CallFailure`] for the errors of reqwest and tonic, so that applications need no wrapper types.

#[cfg(feature = "reqwest")]
mod of_reqwest {
    use clusterkit_http::headers::{IDEMPOTENCY_KEY, NO_EFFECT, UNSEEN};
    use reqwest::{Error, RequestBuilder, Response};

    use crate::{Call, CallError, CallFailure, CallOutcome, Target};

    impl Call<'_> {
        /// Sends the call with reqwest, and returns the first response with a status below 400.
        /// `request` builds the request of each attempt. It is retried as by [`Self::send_http`].
        ///
        /// # Errors
        /// As [`Self::send`].
        ///
        /// # Cancel safety
        /// As [`Self::send`].
        pub async fn send_reqwest(
            self,
            mut request: impl FnMut(Target) -> RequestBuilder,
        ) -> Result<Response, CallError<Error>> {
            self.send(|target| {
                let id = target.request_id().and_then(|id| id.parse().ok());
                let (client, request) = request(target).build_split();
                async move {
                    let mut request = request?;
                    if let Some(id) = id {
                        request.headers_mut().entry(IDEMPOTENCY_KEY).or_insert(id);
                    }
                    error_for_status(client.execute(request).await?)
                }
            })
            .await
        }
    }

    /// Turns an error status into an error, and records in it whether the response is known to come
    /// from a node. A reqwest error has no headers, so the unused fragment of its URL carries that
    /// flag.
    fn error_for_status(response: Response) -> Result<Response, Error> {
        let has = |name: &&str| {
            response
                .headers()
                .get(*name)
                .is_some_and(|value| value == "1")
        };
        let is_ours = [NO_EFFECT, UNSEEN].iter().any(has);
        response.error_for_status().map_err(|mut error| {
            if let Some(url) = error.url_mut().filter(|_| is_ours) {
                url.set_fragment(Some(NO_EFFECT));
            }
            error
        })
    }

    /// Prefer [`Call::send_reqwest`]. With [`Call::send`], a response with an error status counts
    /// as a success unless you call [`Response::error_for_status`]. After that call, a node's 429
    /// or 503 cannot be told from a proxy's, so both statuses are unknown outcomes.
    impl CallFailure for Error {
        fn outcome(&self) -> CallOutcome {
            let is_ours = self.url().and_then(|url| url.fragment()) == Some(NO_EFFECT);
            match self.status().map(|status| status.as_u16()) {
                Some(429 | 503) if is_ours => CallOutcome::Unavailable,
                Some(status) => CallOutcome::of_status(status),
                None if self.is_builder() || self.is_redirect() => CallOutcome::Fatal,
                None if self.is_connect() => CallOutcome::Unavailable,
                None => CallOutcome::Unknown,
            }
        }

        fn is_unreachable(&self) -> bool {
            self.is_connect() || self.is_timeout()
        }
    }
}

#[cfg(feature = "tonic")]
mod of_tonic {
    use std::error::Error;

    use clusterkit_core::id::Epoch;
    use clusterkit_http::headers::{EPOCH, NO_EFFECT, UNSEEN};
    use tonic::{Code, ConnectError, Status, TimeoutExpired};

    use crate::{CallFailure, CallOutcome};

    impl CallFailure for Status {
        fn outcome(&self) -> CallOutcome {
            let metadata = self.metadata();
            if metadata.contains_key(UNSEEN) {
                let epoch = metadata.get(EPOCH).and_then(|epoch| epoch.to_str().ok());
                let epoch = epoch.and_then(|epoch| epoch.parse().ok());
                return CallOutcome::Moved {
                    epoch: epoch.filter(|epoch| *epoch > 0).map(Epoch),
                };
            }
            let is_ours = metadata.contains_key(EPOCH)
                || metadata.get(NO_EFFECT).is_some_and(|value| value == "1");
            match self.code() {
                Code::Unavailable if is_ours || is_caused_by::<ConnectError>(self) => {
                    CallOutcome::Unavailable
                }
                // Otherwise, `Unavailable` may be a broken connection, or a proxy that has
                // delivered the request. `ResourceExhausted` can also mean that the response was
                // too large for the client.
                Code::Unavailable
                | Code::ResourceExhausted
                | Code::Cancelled
                | Code::Unknown
                | Code::DeadlineExceeded
                | Code::Internal
                | Code::DataLoss => CallOutcome::Unknown,
                _ => CallOutcome::Fatal,
            }
        }

        fn is_unreachable(&self) -> bool {
            self.code() == Code::DeadlineExceeded
                || is_caused_by::<ConnectError>(self)
                || is_caused_by::<TimeoutExpired>(self)
        }
    }

    fn is_caused_by<E: Error + 'static>(status: &Status) -> bool {
        std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<E>())
    }
}
