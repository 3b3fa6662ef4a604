//! [`Server`]: the handlers of a node with their metrics, and what `commands` and `queries` share:
//! finding a handler, and replying.

use std::sync::Arc;

use bytes::Bytes;
use clusterkit::cluster::Instant;
use clusterkit::error::{ConfigError, StartError};
use clusterkit::internal::DurationSeries;
use clusterkit::metrics::{Counters, DurationHistogram, Metric};
use clusterkit_http::calls::{CallRefusal, CallReplies, CallRequest, NAME_MAX_BYTES};
use tracing::Span;

use super::handler::{Handler, Kind, Place};
use crate::engine::Engine;
use crate::metrics::BOUNDS;

pub(super) struct Server {
    /// Each handler, with its series in the histogram `durations`.
    handlers: Vec<(Handler, DurationSeries)>,
    durations: DurationHistogram,
    errors: Counters,
}

/// What the requests of one turn share.
#[derive(Clone)]
pub(super) struct Turn {
    pub(super) engine: Arc<Engine>,
    pub(super) server: Arc<Server>,
    pub(super) replies: CallReplies,
    pub(super) begun: Instant,
}

/// A request whose handler is known.
pub(super) struct Known {
    pub(super) request: CallRequest,
    handler: usize,
    /// The tracing span of the request, which ends with the reply.
    _span: Span,
}

impl Known {
    /// Returns whether `next`, which follows this request, belongs to the same batch.
    pub(super) fn shares_batch(&self, next: &Self) -> bool {
        self.request.partition == next.request.partition
    }
}

/// Splits `requests`, which are sorted by partition, into the batches of their partitions.
pub(super) fn into_batches(requests: Vec<Known>) -> Vec<Vec<Known>> {
    let mut batches: Vec<Vec<Known>> = Vec::new();
    for known in requests {
        match batches.last_mut() {
            Some(batch) if batch[0].shares_batch(&known) => batch.push(known),
            _ => batches.push(vec![known]),
        }
    }
    batches
}

impl Server {
    pub(super) fn new(handlers: Vec<Handler>) -> Result<Self, StartError> {
        for (index, Handler { name, .. }) in handlers.iter().enumerate() {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            if !(1..=NAME_MAX_BYTES).contains(&name.len())
                || !name.bytes().all(is_allowed)
                || handlers[..index].iter().any(|other| other.name == *name)
            {
                let limit = format_args!(
                    "1 to {NAME_MAX_BYTES} ASCII letters, digits, `-`, `_` and `.` that no other \
                     call has"
                );
                return Err(StartError::Config(ConfigError::new(
                    "the name of a call",
                    name,
                    limit,
                )));
            }
        }
        let durations = DurationHistogram::new(
            "call_duration",
            "Time until a typed call had its answer",
            BOUNDS,
        );
        let with_series = |handler: Handler| {
            let series = durations.series(&[("call", handler.name)]);
            (handler, series)
        };
        Ok(Self {
            handlers: handlers.into_iter().map(with_series).collect(),
            durations,
            errors: Counters::new("call_errors", "Attempts of typed calls that got no answer"),
        })
    }

    pub(super) fn metrics(&self) -> [Metric; 2] {
        [
            Metric::DurationHistogram(self.durations.clone()),
            Metric::Counters(self.errors.clone()),
        ]
    }

    pub(super) fn handlers(&self) -> impl Iterator<Item = &Handler> {
        self.handlers.iter().map(|(handler, _)| handler)
    }

    pub(super) fn handler(&self, known: &Known) -> &Handler {
        &self.handlers[known.handler].0
    }

    fn count_errors(&self, call: &str, refusal: &CallRefusal, count: usize) {
        let status = refusal.status.to_string();
        self.errors
            .add(&[("call", call), ("status", &status)], count as u64);
    }
}

impl Turn {
    pub(super) fn place(&self, known: &Known) -> Place<'_> {
        Place {
            node: self.engine.host().node(),
            partition: known.request.partition,
        }
    }

    /// Finds the handler of `request`, or refuses it.
    pub(super) fn resolve(&self, request: CallRequest, is_command: bool) -> Option<Known> {
        let name = request.name();
        let found = self.server.handlers().position(|handler| {
            handler.name.as_bytes() == name
                && matches!(handler.kind, Kind::Command(_)) == is_command
        });
        let Some(handler) = found else {
            let node = self.engine.host().node();
            let kind = if is_command { "command" } else { "query" };
            let reason = format_args!(
                "the build of {} has no {kind} `{}`",
                node.node_id(),
                name.escape_ascii()
            );
            let refusal = CallRefusal::new(404, reason);
            // A name that a client has made up must not become a metric label.
            self.server.count_errors("", &refusal, request.count());
            self.replies
                .refuse(request.id, &refusal, node.topology().epoch());
            return None;
        };
        let _span = request.span(self.server.handlers[handler].0.name);
        Some(Known {
            request,
            handler,
            _span,
        })
    }

    /// Fails the whole request.
    pub(super) fn refuse(&self, known: &Known, refusal: &CallRefusal) {
        let call = self.server.handler(known).name;
        self.server
            .count_errors(call, refusal, known.request.count());
        self.replies.refuse(
            known.request.id,
            refusal,
            self.engine.host().node().topology().epoch(),
        );
    }

    /// Sends the `results` of a request, which were ready at the time `ended`.
    pub(super) fn reply(
        &self,
        known: &Known,
        results: &[Result<Bytes, CallRefusal>],
        ended: Instant,
    ) {
        let (handler, durations) = &self.server.handlers[known.handler];
        for result in results {
            match result {
                Ok(_) => durations.record(ended.saturating_since(self.begun)),
                Err(refusal) => self.server.count_errors(handler.name, refusal, 1),
            }
        }
        self.replies.reply(known.request.id, results);
    }
}
