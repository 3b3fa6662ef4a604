//! Propagates traces between processes in the W3C `traceparent` header.
//!
//! The spans are those of `tracing`. With the feature `opentelemetry`, a request carries the
//! context of the span in which it was sent, and the span of its handler gets the sender's span as
//! its parent. The application chooses the OpenTelemetry propagator and exporter. Without the
//! feature, spans only appear in the logs.

use hyper::HeaderMap;

/// Adds the context of the current span to the headers of a request. In a forwarded request, this
/// replaces the existing context.
#[cfg(feature = "opentelemetry")]
pub(crate) fn inject(headers: &mut HeaderMap) {
    use hyper::header::{HeaderName, HeaderValue};
    use opentelemetry::propagation::Injector;
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    struct Headers<'a>(&'a mut HeaderMap);

    impl Injector for Headers<'_> {
        fn set(&mut self, name: &str, value: String) {
            let name = HeaderName::try_from(name);
            if let (Ok(name), Ok(value)) = (name, HeaderValue::try_from(value)) {
                self.0.insert(name, value);
            }
        }
    }

    let span = tracing::Span::current();
    if !span.is_none() {
        let context = span.context();
        opentelemetry::global::get_text_map_propagator(|propagator| {
            propagator.inject_context(&context, &mut Headers(headers));
        });
    }
}

/// Makes the span in which a request was sent the parent of `span`.
#[cfg(all(feature = "opentelemetry", feature = "server"))]
pub(crate) fn adopt(span: &tracing::Span, headers: &HeaderMap) {
    use opentelemetry::propagation::Extractor;
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    struct Headers<'a>(&'a HeaderMap);

    impl Extractor for Headers<'_> {
        fn get(&self, name: &str) -> Option<&str> {
            self.0.get(name)?.to_str().ok()
        }

        fn keys(&self) -> Vec<&str> {
            self.0
                .keys()
                .map(hyper::header::HeaderName::as_str)
                .collect()
        }
    }

    let context = opentelemetry::global::get_text_map_propagator(|propagator| {
        propagator.extract(&Headers(headers))
    });
    // This fails if nothing records the span, which is harmless.
    let _ = span.set_parent(context);
}

#[cfg(not(feature = "opentelemetry"))]
pub(crate) const fn inject(_: &mut HeaderMap) {}

/// Makes the span in which a request was sent the parent of `span`. Without the feature
/// `opentelemetry`, does nothing.
#[cfg(all(not(feature = "opentelemetry"), feature = "server"))]
pub(crate) const fn adopt(_: &tracing::Span, _: &HeaderMap) {}

/// Returns the context of the current span as lines of `name:value`.
pub(crate) fn context_as_text() -> Vec<u8> {
    let mut headers = HeaderMap::new();
    let mut text = Vec::new();
    inject(&mut headers);
    for (name, value) in &headers {
        text.extend([name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"].concat());
    }
    text
}

/// Like [`adopt`], but reads the context from the output of [`context_as_text`].
#[cfg(feature = "server")]
pub(crate) fn adopt_text(span: &tracing::Span, text: &[u8]) {
    /// No propagator writes more headers than this.
    const HEADERS_MAX: usize = 16;
    let header = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((name.parse().ok()?, value.parse().ok()?))
    };
    let lines = str::from_utf8(text).unwrap_or_default().lines();
    adopt(span, &lines.take(HEADERS_MAX).filter_map(header).collect());
}
