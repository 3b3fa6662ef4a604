//! The header and trailer fields of forwarded messages: hop-by-hop fields (RFC 9110, section
//! 7.6.1), `Forwarded` (RFC 7239), and the timeout and the trailers of gRPC.
//!
//! The connections between nodes are HTTP/1.1, which carries only trailers that the head has
//! announced. So the owner packs all trailers of a gRPC response into a single trailer.

use std::fmt::NumBuffer;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, FORWARDED, HOST, HeaderMap, HeaderName, HeaderValue,
    TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, percent_encode};

use super::StreamedBody;

/// The trailer that carries all others, as `name=value&name=value`.
pub(super) const PACKED: &str = "x-clusterkit-trailers";

const TIMEOUT: &str = "grpc-timeout";

/// The units of [`TIMEOUT`] with their length in nanoseconds, and its largest value, which has
/// eight digits.
const TIMEOUT_UNITS: [(char, u128); 6] = [
    ('n', 1),
    ('u', 1_000),
    ('m', 1_000_000),
    ('S', 1_000_000_000),
    ('M', 60_000_000_000),
    ('H', 3_600_000_000_000),
];
const TIMEOUT_MAX: u128 = 99_999_999;

/// The fields that are never forwarded. The first [`FRAMING`] of them describe the bodies of an
/// exchange.
static HOP_BY_HOP: [HeaderName; 6] = [
    TE,
    TRANSFER_ENCODING,
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("http2-settings"),
];
const FRAMING: usize = 2;

/// The fields that are kept even if `Connection` names them. A client must not be able to strip its
/// credentials, the framing of its body, or what earlier proxies have recorded about it.
static PROTECTED: [HeaderName; 7] = [
    UPGRADE,
    AUTHORIZATION,
    FORWARDED,
    HOST,
    CONTENT_LENGTH,
    TE,
    TRANSFER_ENCODING,
];

/// Removes the fields that concern only one connection. With `keeps_upgrade`, the next hop gets the
/// upgrade too.
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap, keeps_upgrade: bool) {
    remove_fields(headers, &HOP_BY_HOP, keeps_upgrade);
}

/// Does the same as [`remove_hop_by_hop`], but keeps `TE` and `Transfer-Encoding`.
pub(super) fn remove_connection_options(headers: &mut HeaderMap, keeps_upgrade: bool) {
    remove_fields(headers, &HOP_BY_HOP[FRAMING..], keeps_upgrade);
}

fn remove_fields(headers: &mut HeaderMap, always: &[HeaderName], keeps_upgrade: bool) {
    // Most messages have none of these fields, and one pass over the headers costs less than a
    // lookup for each name.
    let present = headers
        .keys()
        .filter(|name| *name == UPGRADE || always.contains(name));
    let mut names = Vec::from_iter(present.cloned());
    if !keeps_upgrade && names.is_empty() {
        return;
    }
    let named =
        tokens(headers, &CONNECTION).filter(|token| !token.eq_ignore_ascii_case(b"keep-alive"));
    let named = named.filter_map(|token| HeaderName::try_from(token).ok());
    names
        .extend(named.filter(|name| {
            !PROTECTED.contains(name) && !name.as_str().starts_with("x-forwarded-")
        }));
    for name in names
        .iter()
        .filter(|name| !keeps_upgrade || *name != UPGRADE)
    {
        headers.remove(name);
    }
    if keeps_upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
}

/// Returns whether the sender of a request reads trailers.
pub(super) fn accepts_trailers(headers: &HeaderMap) -> bool {
    tokens(headers, &TE).any(|token| token.eq_ignore_ascii_case(b"trailers"))
}

fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|line| {
        line.as_bytes()
            .split(|byte| *byte == b',')
            .map(<[u8]>::trim_ascii)
    })
}

/// Returns an element of the header `Forwarded`.
pub(super) fn forwarded(
    client: Option<IpAddr>,
    host: Option<&HeaderValue>,
    scheme: Option<&str>,
) -> String {
    // This runs for every request, and `format!` would take several times as long.
    let mut element = String::with_capacity(64);
    match client.map(|address| address.to_canonical()) {
        Some(IpAddr::V4(address)) => {
            for (before, octet) in ["for=", ".", ".", "."].into_iter().zip(address.octets()) {
                element.extend([before, octet.format_into(&mut NumBuffer::new())]);
            }
        }
        Some(IpAddr::V6(address)) => element.extend(["for=\"[", &address.to_string(), "]\""]),
        None => element.push_str("for=unknown"),
    }
    if let Some(Ok(host)) = host.map(HeaderValue::to_str) {
        element.push_str(";host=\"");
        for character in host.chars() {
            if matches!(character, '\\' | '"') {
                element.push('\\');
            }
            element.push(character);
        }
        element.push('"');
    }
    if let Some(scheme) = scheme {
        element.extend([";proto=", scheme]);
    }
    element
}

/// Shortens the `grpc-timeout` of a request by the time that it has `spent` on this node.
pub(super) fn deduct_timeout(headers: &mut HeaderMap, spent: Duration) {
    let shortened = || {
        let given = headers.get(TIMEOUT)?.to_str().ok()?;
        let given = TIMEOUT_UNITS.iter().find_map(|&(unit, nanos)| {
            Some(u128::from(given.strip_suffix(unit)?.parse::<u32>().ok()?) * nanos)
        })?;
        // The value must be positive.
        let left = given.saturating_sub(spent.as_nanos()).max(1);
        let (unit, nanos) = TIMEOUT_UNITS
            .iter()
            .find(|(_, nanos)| left / nanos <= TIMEOUT_MAX)?;
        HeaderValue::try_from(format!("{}{unit}", left / nanos)).ok()
    };
    if let Some(shortened) = shortened() {
        headers.insert(TIMEOUT, shortened);
    }
}

/// Returns `body` with all its trailers packed into a single trailer, and announces that trailer in
/// `headers`.
pub(super) fn pack_trailers(body: StreamedBody, headers: &mut HeaderMap) -> StreamedBody {
    if body.is_end_stream() {
        return body;
    }
    headers.remove(CONTENT_LENGTH);
    headers.insert(TRAILER, HeaderValue::from_static(PACKED));
    map_trailers(body, |trailers| {
        let fields = trailers.iter().map(|(name, value)| {
            let name = percent_encode(name.as_ref(), NON_ALPHANUMERIC);
            let value = percent_encode(value.as_bytes(), NON_ALPHANUMERIC);
            format!("{name}={value}")
        });
        let packed = HeaderValue::try_from(fields.collect::<Vec<_>>().join("&"));
        let packed = packed.expect("invariant: escaped text is a valid value");
        HeaderMap::from_iter([(HeaderName::from_static(PACKED), packed)])
    })
}

/// Reverses [`pack_trailers`].
pub(super) fn unpack_trailers(body: StreamedBody, headers: &mut HeaderMap) -> StreamedBody {
    if headers
        .get(TRAILER)
        .is_none_or(|announced| announced != PACKED)
    {
        return body;
    }
    headers.remove(TRAILER);
    map_trailers(body, |trailers| {
        let packed = trailers.get(PACKED).and_then(|packed| packed.to_str().ok());
        let fields = packed.unwrap_or_default().split('&').filter_map(|field| {
            let (name, value) = field.split_once('=')?;
            let [name, value] =
                [name, value].map(|escaped| Vec::from_iter(percent_decode(escaped.as_bytes())));
            HeaderName::try_from(name)
                .ok()
                .zip(HeaderValue::try_from(value).ok())
        });
        fields.collect()
    })
}

fn map_trailers(body: StreamedBody, map: fn(&HeaderMap) -> HeaderMap) -> StreamedBody {
    let map = move |frame: Frame<Bytes>| match frame.trailers_ref() {
        Some(trailers) => Frame::trailers(map(trailers)),
        None => frame,
    };
    body.map_frame(map).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_element_of_forwarded_quotes_what_needs_it() {
        let host = HeaderValue::from_static(r#"a\";for=b"#);
        for (client, expected) in [
            ("10.0.255.9", "for=10.0.255.9"),
            ("::ffff:192.0.2.1", "for=192.0.2.1"),
            ("2001:db8::1", r#"for="[2001:db8::1]""#),
            ("none", "for=unknown"),
        ] {
            let element = forwarded(client.parse().ok(), Some(&host), Some("http"));
            let rest = r#";host="a\\\";for=b";proto=http"#;
            assert_eq!(element, format!("{expected}{rest}"));
        }
    }

    #[test]
    fn a_timeout_is_shortened_in_any_unit() {
        for (given, expected) in [
            ("300m", "50000000n"),
            ("2S", "1750000u"),
            ("1H", "3599750m"),
            ("99999999H", "99999998H"),
            ("5u", "1n"),
            ("soon", "soon"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(TIMEOUT, HeaderValue::from_static(given));
            deduct_timeout(&mut headers, Duration::from_millis(250));
            assert_eq!(headers[TIMEOUT], expected);
        }
    }
}
