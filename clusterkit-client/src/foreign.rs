//! [`CallFailure`] for the errors of reqwest and tonic, so that applications need no wrapper types.

#[cfg(feature = "reqwest")]
mod of_reqwest {
    use crate::{CallFailure, CallOutcome};

    /// Use [`reqwest::Response::error_for_status`]: otherwise a response with an error status is a success.
    impl CallFailure for reqwest::Error {
        fn outcome(&self) -> CallOutcome {
            match self.status() {
                Some(status) => CallOutcome::of_status(status.as_u16()),
                None if self.is_builder() || self.is_redirect() => CallOutcome::Fatal,
                None if self.is_connect() => CallOutcome::Unavailable,
                None => CallOutcome::Unknown,
            }
        }

        fn is_silence(&self) -> bool {
            self.is_connect() || self.is_timeout()
        }
    }
}

#[cfg(feature = "tonic")]
mod of_tonic {
    use std::error::Error;

    use clusterkit_core::id::Epoch;
    use clusterkit_http::headers::{EPOCH, UNSEEN};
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
            match self.code() {
                // The connection broke, perhaps after the request was sent.
                Code::Unavailable
                    if self.source().is_some() && !is_caused_by::<ConnectError>(self) =>
                {
                    CallOutcome::Unknown
                }
                Code::Unavailable => CallOutcome::Unavailable,
                // `ResourceExhausted` can also mean that the response was too large for the client.
                Code::ResourceExhausted
                | Code::Cancelled
                | Code::Unknown
                | Code::DeadlineExceeded
                | Code::Internal
                | Code::DataLoss => CallOutcome::Unknown,
                _ => CallOutcome::Fatal,
            }
        }

        fn is_silence(&self) -> bool {
            self.code() == Code::DeadlineExceeded
                || is_caused_by::<ConnectError>(self)
                || is_caused_by::<TimeoutExpired>(self)
        }
    }

    fn is_caused_by<E: Error + 'static>(status: &Status) -> bool {
        std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<E>())
    }
}
