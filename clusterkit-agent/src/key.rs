//! Finds the key of a request, or says why `proxy` must refuse it.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use axum::http::header::{ACCESS_CONTROL_REQUEST_METHOD, COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderName, Method};
use clusterkit::input;
use clusterkit::internal::rules::reads_as;
use percent_encoding::{percent_decode, percent_decode_str};

use crate::problem::Problem;

/// Which paths have a key, and where.
#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) keys: Vec<KeySource>,
    pub(crate) local: Vec<String>,
    pub(crate) hooks: Option<String>,
}

impl Routes {
    /// Returns the key of a request, or `None` if every node serves it itself.
    pub(crate) fn key(&self, head: &Parts) -> Result<Option<Vec<u8>>, Problem> {
        self.find(head)?.ok_or_else(|| {
            let sources = Vec::from_iter(self.keys.iter().map(KeySource::to_string)).join(" or ");
            let path = head.uri.path();
            Problem::invalid(format!(
                "the request has no key in {sources}, and `{path}` is not listed with --local"
            ))
        })
    }

    /// Returns whether a key is all that a request lacks.
    pub(crate) fn lacks_key(&self, head: &Parts) -> bool {
        matches!(self.find(head), Ok(None))
    }

    /// Returns the result of [`Self::key`], or `None` if the key is missing.
    fn find(&self, head: &Parts) -> Result<Option<Option<Vec<u8>>>, Problem> {
        let path = head.uri.path();
        self.check_path(path)?;
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => path == pattern,
        };
        if self.local.iter().any(matches) {
            return Ok(Some(None));
        }
        for source in &self.keys {
            match source {
                KeySource::Segment(index) => check_segments(path, *index)?,
                KeySource::Header(name) => check_spelling(head, name)?,
                KeySource::Query(_) | KeySource::Cookie(_) => {}
            }
            let mut values = source.values(head);
            // Frameworks differ in which of several values they use, so the application could serve
            // a key that it does not own.
            if values.iter().any(|value| *value != values[0]) {
                let message =
                    format!("the request has different values in {source}, must have one");
                return Err(Problem::invalid(message));
            }
            if let Some(key) = values.pop().filter(|key| !key.is_empty()) {
                return Ok(Some(Some(key)));
            }
        }
        // A browser's CORS preflight has neither custom headers nor cookies.
        let is_preflight = head.method == Method::OPTIONS
            && head.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
        Ok(is_preflight.then_some(None))
    }

    /// Rejects a path that a server could interpret as the path of a hook, or of another key.
    fn check_path(&self, path: &str) -> Result<(), Problem> {
        let decoded = Cow::from(percent_decode_str(path));
        let segments = decoded.split(is_slash).map(without_parameters);
        let segments = segments.filter(|segment| !segment.is_empty());
        if !path.starts_with('/')
            || segments
                .clone()
                .any(|segment| matches!(segment, b"." | b".."))
        {
            let message =
                format!("the path is `{path}`, must begin with `/` and have no `.` or `..`");
            return Err(Problem::invalid(message));
        }
        let is_hook = self.hooks.as_ref().is_some_and(|hooks| {
            let mut segments = segments;
            let mut names = hooks.split('/').filter(|name| !name.is_empty());
            names.all(|name| {
                segments
                    .next()
                    .is_some_and(|segment| segment.eq_ignore_ascii_case(name.as_bytes()))
            })
        });
        if is_hook {
            return Err(Problem::forbidden("only the agent calls hooks"));
        }
        Ok(())
    }
}

/// Refuses a request with another header that some servers would merge with the key's header
/// `name`.
fn check_spelling(head: &Parts, name: &HeaderName) -> Result<(), Problem> {
    let is_alike = |other: &&HeaderName| *other != name && reads_as(other.as_str(), name.as_str());
    head.headers.keys().find(is_alike).map_or(Ok(()), |other| {
        Err(Problem::invalid(format!(
            "the request has the header `{other}`, must spell it `{name}`"
        )))
    })
}

/// Refuses a path in which a server that decodes or merges slashes would find another key.
fn check_segments(path: &str, index: usize) -> Result<(), Problem> {
    // Most servers read `a;b` as `a%3Bb`, which is a different key. The only exception allowed is
    // the session id that a servlet container appends there.
    let key = segments(path).nth(index).unwrap_or_default();
    let parameters = &key[without_parameters(key).len()..];
    if !parameters.is_empty() && !parameters.starts_with(b";jsessionid=") {
        return Err(Problem::invalid(format!(
            "the path is `{path}`, must have `%3B` for a `;` in its key"
        )));
    }
    let segments = segments(path.trim_end_matches('/'));
    let has_slash = |segment: &[u8]| percent_decode(segment).any(|byte| is_slash(&byte));
    if segments
        .take(index.saturating_add(1))
        .any(|segment| segment.is_empty() || has_slash(segment))
    {
        Err(Problem::invalid(format!(
            "the path is `{path}`, must have no empty segment and no escaped slash up to its key"
        )))
    } else {
        Ok(())
    }
}

fn segments(path: &str) -> impl Iterator<Item = &[u8]> {
    path.as_bytes().split(|byte| *byte == b'/').skip(1)
}

const fn is_slash(byte: &u8) -> bool {
    matches!(byte, b'/' | b'\\')
}

/// Strips everything from the first semicolon on, as servlet containers do.
fn without_parameters(segment: &[u8]) -> &[u8] {
    let first = segment.split(|byte| *byte == b';').next();
    first.unwrap_or_default()
}

/// The part of a request that is its key.
#[derive(Clone, Debug)]
pub(crate) enum KeySource {
    Segment(usize),
    Query(String),
    Header(HeaderName),
    Cookie(String),
}

impl KeySource {
    /// Returns the value of `--key` for this source. Clusters have stored this text, so it must not
    /// change.
    pub(crate) fn as_flag(&self) -> String {
        match self {
            Self::Segment(index) => format!("segment:{index}"),
            Self::Query(name) => format!("query:{name}"),
            Self::Header(name) => format!("header:{name}"),
            Self::Cookie(name) => format!("cookie:{name}"),
        }
    }

    /// Returns every value that the request has in this source, decoded.
    pub(crate) fn values(&self, head: &Parts) -> Vec<Vec<u8>> {
        match self {
            Self::Segment(index) => {
                let segment = segments(head.uri.path()).nth(*index);
                let decoded =
                    segment.map(|segment| Cow::from(percent_decode(without_parameters(segment))));
                Vec::from_iter(decoded.map(Cow::into_owned))
            }
            Self::Query(name) => {
                let decode =
                    |text: &str| Vec::from_iter(percent_decode_str(&text.replace('+', " ")));
                let pairs = head.uri.query().unwrap_or_default().split('&');
                let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
                let named = pairs.filter(|(given, _)| decode(given) == name.as_bytes());
                named.map(|(_, value)| decode(value)).collect()
            }
            Self::Header(name) => {
                let values = head.headers.get_all(name).iter();
                values.map(|value| value.as_bytes().to_vec()).collect()
            }
            Self::Cookie(name) => {
                let lines = head.headers.get_all(COOKIE).iter();
                let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
                let value = |cookie: &[u8]| {
                    let rest = cookie.trim_ascii().strip_prefix(name.as_bytes())?;
                    let value = rest.trim_ascii().strip_prefix(b"=")?.trim_ascii();
                    let unquoted = value.strip_circumfix(b"\"", b"\"");
                    Some(unquoted.unwrap_or(value).to_vec())
                };
                cookies.filter_map(value).collect()
            }
        }
    }
}

impl FromStr for KeySource {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (kind, name) = input::clean(text).split_once(':').unwrap_or_default();
        let source = match (kind.trim().to_ascii_lowercase().as_str(), name.trim()) {
            (_, "") => None,
            ("segment", index) => index.parse().ok().map(Self::Segment),
            ("query", name) => Some(Self::Query(name.to_owned())),
            ("header", name) => name.parse().ok().map(Self::Header),
            ("cookie", name) => Some(Self::Cookie(name.to_owned())),
            _ => None,
        };
        source.ok_or("must be segment:N, query:NAME, header:NAME or cookie:NAME")
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(index) => write!(f, "segment {index} of the path"),
            Self::Query(name) => write!(f, "the query parameter `{name}`"),
            Self::Header(name) => write!(f, "the header `{name}`"),
            Self::Cookie(name) => write!(f, "the cookie `{name}`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;
    use axum::response::IntoResponse;

    use super::*;

    /// Returns the key, `local`, or the status of the refusal.
    fn route(sources: &[&str], target: &str, headers: &[(&str, &str)]) -> String {
        let routes = Routes {
            keys: sources
                .iter()
                .map(|source| source.parse().unwrap())
                .collect(),
            local: vec![String::from("/"), String::from("/static/*")],
            hooks: Some(String::from("/my/hooks")),
        };
        let mut request = Request::get(target);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        match routes.key(&request.body(()).unwrap().into_parts().0) {
            Ok(Some(key)) => String::from_utf8(key).unwrap(),
            Ok(None) => String::from("local"),
            Err(problem) => problem.into_response().status().as_str().to_owned(),
        }
    }

    #[test]
    fn a_key_is_decoded_from_each_source() {
        assert_eq!(route(&["segment:1"], "/carts/a%20b+c/7?x", &[]), "a b+c");
        assert_eq!(route(&["query:id"], "/c?xid=1&%69d=a+%C3%A4", &[]), "a ä");
        let tenant = [("x-tenant", "t%1")];
        assert_eq!(route(&[" Header: X-Tenant "], "/c", &tenant), "t%1");
        let both = [("x-tenant", "ann"), ("x_tenant", "bob")];
        assert_eq!(route(&["header:x-tenant"], "/c", &both), "400");
        let cookies = [("cookie", "sid2=a"), ("cookie", "b=ä; sid=\"x=\"")];
        assert_eq!(route(&["cookie:sid"], "/c", &cookies), "x=");
        assert_eq!(route(&["query:id", "segment:0"], "/c?id=", &[]), "c");
    }

    #[test]
    fn a_request_without_one_key_is_refused_unless_its_path_is_local() {
        for (target, expected) in [
            ("/", "local"),
            ("/static/app.css?id=1", "local"),
            ("/statics", "400"),
            ("/c?id=1&id=2", "400"),
            ("/c?id=1&id=1", "1"),
        ] {
            assert_eq!(route(&["query:id"], target, &[]), expected, "{target}");
        }
    }

    #[test]
    fn no_spelling_reaches_a_hook_or_leaves_its_key() {
        for (target, expected) in [
            ("/my/hooks/copy", "403"),
            ("//MY//%68ooks;x/copy", "403"),
            ("/my%2Fhooks/copy", "403"),
            ("/static/../my/hooks/copy", "400"),
            ("/carts/ann/%2e%2e/bob", "400"),
            ("/carts/ann%2Fapple", "400"),
            ("//carts/ann", "400"),
            ("/carts/ann;jsessionid=1/a%2Fb", "ann"),
            ("/carts/ann;bob", "400"),
            ("/carts/ann%3Bbob", "ann;bob"),
            ("/my/hooksmith", "hooksmith"),
        ] {
            assert_eq!(route(&["segment:1"], target, &[]), expected, "{target}");
        }
    }
}
