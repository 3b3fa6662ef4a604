//! [`LoopbackGuard`]: keeps web pages from using a port that is reachable only from its own machine
//! and needs no token.
//!
//! A browser lets every page send requests to `localhost`, and identifies the page in `Origin` or
//! `Sec-Fetch-Site`. A page can also point its own host name at loopback (DNS rebinding), which is
//! visible in `Host`. The endpoints of a node have a weaker rule for other ports.

use std::net::IpAddr;

use clusterkit_base::input::escaped;

use crate::headers::FROM_NODE;

const ADVICE: &str = "to allow that, add the origin, such as http://NAME, to the option \
                      `allow_origin` (CLUSTERKIT_ALLOWED_ORIGINS)";

/// The origins and host names that an unsecured port on loopback accepts.
#[derive(Clone, Debug)]
pub struct LoopbackGuard {
    origins: Vec<String>,
    names: Vec<String>,
}

impl LoopbackGuard {
    /// Creates a guard that accepts the pages of `origins`, and the host names that occur in
    /// `origins` or `addresses`.
    pub fn new<'a>(origins: &'a [String], addresses: impl IntoIterator<Item = &'a str>) -> Self {
        let sites = origins.iter().filter_map(|origin| site(origin));
        Self {
            origins: origins.to_vec(),
            names: sites
                .chain(addresses)
                .map(|address| host(address).to_ascii_lowercase())
                .collect(),
        }
    }

    /// Returns the reason for refusing a request, or `None` if the request is allowed. `value_of`
    /// returns the value of the first header with the given name.
    #[must_use]
    pub fn refusal<'a>(&self, value_of: impl Fn(&str) -> Option<&'a [u8]>) -> Option<String> {
        // The request was forwarded, and the port that the client connected to has already checked
        // it.
        if value_of(FROM_NODE).is_some() {
            return None;
        }
        let header = |name: &str| Some(str::from_utf8(value_of(name)?).unwrap_or("?"));
        if let Some(authority) = header("host")
            && !self.is_own_name(host(authority))
        {
            let authority = escaped(authority);
            return Some(format!(
                "this node does not have the name `{authority}`: {ADVICE}"
            ));
        }
        if let Some(origin) = header("origin") {
            let is_same = site(origin).zip(header("host"));
            let is_same = is_same.is_some_and(|(site, host)| site.eq_ignore_ascii_case(host));
            let mut allowed = self.origins.iter();
            let is_allowed = is_same || allowed.any(|allowed| allowed.eq_ignore_ascii_case(origin));
            return if !is_allowed {
                Some(format!(
                    "a web page of `{}` may not use this node: {ADVICE}",
                    escaped(origin)
                ))
            } else {
                None
            };
        }
        // A request for an image or a script has no `Origin`. Following a hyperlink is allowed,
        // because the linking page cannot read the response.
        let is_foreign = matches!(header("sec-fetch-site"), Some("cross-site" | "same-site"));
        if is_foreign && header("sec-fetch-dest") != Some("document") {
            Some(String::from(
                "a web page of another origin may not embed what this node serves",
            ))
        } else {
            None
        }
    }

    fn is_own_name(&self, name: &str) -> bool {
        if name.parse::<IpAddr>().is_ok() {
            return true;
        }
        let name = name.trim_suffix('.').to_ascii_lowercase();
        name.rsplit('.').next() == Some("localhost") || self.names.contains(&name)
    }
}

/// Returns the host of `host:port` or `host`, without brackets.
#[must_use]
pub fn host(authority: &str) -> &str {
    if let Some(inner) = authority.strip_prefix('[') {
        return inner.split(']').next().unwrap_or_default();
    }
    authority.split(':').next().unwrap_or_default()
}

fn site(origin: &str) -> Option<&str> {
    origin.split_once("://").map(|(_, site)| site)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_refused(headers: &[(&'static str, &'static str)]) -> bool {
        let origins = [String::from("https://ops.example.com")];
        let guard = LoopbackGuard::new(&origins, ["Laptop:7300"]);
        let value_of = |name: &str| {
            let found = headers.iter().find(|header| header.0 == name);
            found.map(|header| header.1.as_bytes())
        };
        guard.refusal(value_of).is_some()
    }

    #[test]
    fn only_own_and_allowed_names_are_accepted() {
        for own in [
            "127.0.0.1:1",
            "[::1]:1",
            "LocalHost:1",
            "a.localhost",
            "laptop:1",
            "ops.example.com",
        ] {
            assert!(!is_refused(&[("host", own)]), "{own}");
        }
        for foreign in [
            "other.example:1",
            "localhost.other.example",
            "127.0.0.1.other.example",
        ] {
            assert!(is_refused(&[("host", foreign)]), "{foreign}");
            assert!(!is_refused(&[("host", foreign), (FROM_NODE, "1")]));
        }
    }

    #[test]
    fn only_own_and_allowed_pages_are_accepted() {
        let from = |origin| is_refused(&[("host", "localhost:1"), ("origin", origin)]);
        assert!(!from("http://localhost:1") && !from("https://ops.example.com"));
        assert!(from("http://localhost:2") && from("null") && from("http://ops.example.com"));
        let as_a = |kind| is_refused(&[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", kind)]);
        assert!(as_a("image") && as_a("iframe") && !as_a("document"));
    }
}
