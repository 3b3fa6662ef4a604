//! The formats of `GET /metrics`, and the content negotiation that chooses among them. The module
//! `metrics` collects the values.

use clusterkit_http::server::{Request, Response};
use prometheus_client::encoding::{prometheus_text, text};
use prometheus_client::registry::Registry;

use super::params::quality;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exposition {
    /// The document of the Go library.
    Json,
    OpenMetrics,
    /// Prometheus's text format 0.0.4, which every scraper reads.
    Text,
}

impl Exposition {
    /// Returns the format that `request` prefers. If several formats have the same weight, the
    /// first one in this enum wins.
    pub(super) fn of(request: &Request) -> Self {
        let weight = |kinds: &[&str]| {
            let named = kinds.iter().find_map(|kind| quality(request, kind));
            named.unwrap_or(0.0)
        };
        let json = weight(&["application/json"]);
        let open = weight(&["application/openmetrics-text"]);
        let text = weight(&["text/plain", "text/*", "*/*"]);
        if json > 0.0 && json >= open.max(text) {
            Self::Json
        } else if open > 0.0 && open >= text {
            Self::OpenMetrics
        } else {
            Self::Text
        }
    }

    /// Returns the response with the metrics of `registry`.
    pub(super) fn respond(self, registry: &Registry) -> Response {
        let mut body = String::new();
        let (kind, encoded) = if self == Self::OpenMetrics {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            (kind, text::encode(&mut body, registry))
        } else {
            (
                prometheus_text::CONTENT_TYPE,
                prometheus_text::encode(&mut body, registry),
            )
        };
        match encoded {
            Ok(()) => Response::typed(200, kind, body.into()),
            Err(_) => Response::empty(500),
        }
    }
}
