//! [`Sticky`]: for `--sticky`. The first agent that sees a request without a key gives it a cookie,
//! which is its key from then on. `proxy` calls this before it routes.

use std::str::FromStr;

use axum::http::header::{ACCEPT, CACHE_CONTROL, COOKIE, HOST, ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use clusterkit::input;
use uuid::Uuid;

#[derive(Clone, Debug)]
pub(crate) struct Sticky {
    pub(crate) name: String,
    /// The attributes of the cookie, each preceded by `; `.
    attributes: String,
}

const DEFAULT_ATTRIBUTES: [&str; 3] = ["Path=/", "HttpOnly", "SameSite=Lax"];

/// The name suffix of the provisional cookie, which is set when a browser may have withheld the
/// real cookie. The provisional cookie replaces the real one only if the real one stays missing.
const PROVISIONAL: &str = "-new";

impl Sticky {
    /// Adds a cookie to a request that has none, and returns the `Set-Cookie` for its response.
    pub(crate) fn assign(&self, head: &mut Parts) -> HeaderValue {
        let provisional = self.name.clone() + PROVISIONAL;
        let earlier = pairs(&head.headers)
            .filter_map(|pair| {
                pair.strip_prefix(provisional.as_bytes())?
                    .strip_prefix(b"=")
            })
            .find_map(|value| Uuid::try_parse_ascii(value).ok());
        let key = earlier.unwrap_or_else(Uuid::new_v4).simple();
        self.replace(&mut head.headers, format!("{}={key}", self.name).as_bytes());
        let name = if self.may_be_withheld(head) {
            &provisional
        } else {
            &self.name
        };
        header_value(format!("{name}={key}{}", self.attributes).into_bytes())
    }

    /// Removes all but the first value of the cookie from the request. A browser keeps a separate
    /// value for each path and domain.
    pub(crate) fn keep_first(&self, head: &mut Parts) {
        let ours = || pairs(&head.headers).filter(|pair| self.is_ours(pair));
        let first = ours().find(|pair| name_of(pair) == self.name.as_bytes());
        if let Some(first) = first.filter(|_| ours().count() > 1).map(<[u8]>::to_vec) {
            self.replace(&mut head.headers, &first);
        }
    }

    fn is_ours(&self, pair: &[u8]) -> bool {
        let suffix = name_of(pair).strip_prefix(self.name.as_bytes());
        suffix.is_some_and(|suffix| suffix.is_empty() || suffix == PROVISIONAL.as_bytes())
    }

    fn replace(&self, headers: &mut HeaderMap, cookie: &[u8]) {
        let others = pairs(headers).filter(|pair| !self.is_ours(pair));
        let line = Vec::from_iter(others.chain([cookie])).join(&b"; "[..]);
        headers.insert(COOKIE, header_value(line));
    }

    /// Returns whether `SameSite` makes the browser withhold the cookie from this request, as when
    /// a login or payment site sends the user back with a form.
    fn may_be_withheld(&self, head: &Parts) -> bool {
        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        // Browsers send fetch metadata only over HTTPS and to localhost.
        let is_foreign_form = || {
            let origin = header(ORIGIN.as_str()).and_then(|origin| origin.rsplit('/').next());
            origin.is_some()
                && origin != header(HOST.as_str())
                && header(ACCEPT.as_str()).is_some_and(|types| types.contains("text/html"))
        };
        let is_cross_site =
            header("sec-fetch-site").map_or_else(is_foreign_form, |site| site == "cross-site");
        let attributes = self.attributes.to_ascii_lowercase().replace(' ', "");
        let is_sent = attributes.contains(";samesite=none")
            || (head.method.is_safe() && !attributes.contains(";samesite=strict"));
        is_cross_site && !is_sent
    }
}

fn pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(COOKIE).iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii)
}

/// Adds `cookie` to the `headers` of a response, and forbids caching, because a shared cache must
/// not give the cookie to other clients.
pub(crate) fn set_cookie(headers: &mut HeaderMap, cookie: HeaderValue) {
    headers.append(SET_COOKIE, cookie);
    headers.insert(
        CACHE_CONTROL,
        HeaderValue::from_static("no-store, no-transform"),
    );
}

fn name_of(pair: &[u8]) -> &[u8] {
    pair.split(|byte| *byte == b'=')
        .next()
        .unwrap_or_default()
        .trim_ascii()
}

fn header_value(bytes: Vec<u8>) -> HeaderValue {
    bytes
        .try_into()
        .expect("invariant: its parts are valid in a header")
}

impl FromStr for Sticky {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = input::clean(text);
        let mut parts = text.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default().to_owned();
        // Cookie names allow the same characters as header names.
        if name.parse::<HeaderName>().is_err() || HeaderValue::from_bytes(text.as_bytes()).is_err()
        {
            return Err("must be the name of a cookie, and any attributes after `;`");
        }
        let given = parts.filter(|attribute| !attribute.is_empty());
        let is_given = |name: &[u8]| {
            given
                .clone()
                .any(|attribute| name_of(attribute.as_bytes()).eq_ignore_ascii_case(name))
        };
        let defaults = DEFAULT_ATTRIBUTES
            .into_iter()
            .filter(|default| !is_given(name_of(default.as_bytes())));
        let attributes = defaults
            .chain(given.clone())
            .flat_map(|attribute| ["; ", attribute])
            .collect();
        Ok(Self { name, attributes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(method: &str, headers: &[(&str, &str)]) -> Parts {
        let request = axum::http::Request::builder()
            .method(method)
            .header(HOST, "shop");
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_cookie_that_a_browser_may_have_withheld_is_not_replaced() {
        let cross_site = &[("sec-fetch-site", "cross-site")][..];
        let form = |origin| [("origin", origin), ("accept", "text/html,*/*")];
        for (flag, method, headers, expected) in [
            ("ck", "POST", cross_site, "ck-new"),
            ("ck", "POST", &form("https://bank"), "ck-new"),
            ("ck; SameSite=Strict", "GET", cross_site, "ck-new"),
            ("ck", "POST", &form("http://shop"), "ck"),
            ("ck", "POST", &[], "ck"),
            ("ck", "GET", cross_site, "ck"),
            ("ck; SameSite=None; Secure", "POST", cross_site, "ck"),
        ] {
            let cookie = flag
                .parse::<Sticky>()
                .unwrap()
                .assign(&mut head(method, headers));
            assert_eq!(
                name_of(cookie.as_bytes()),
                expected.as_bytes(),
                "{flag} {method} {headers:?}"
            );
        }
    }

    #[test]
    fn a_first_visit_by_a_foreign_form_keeps_its_key() {
        let sticky: Sticky = "ck".parse().unwrap();
        let first = sticky.assign(&mut head("POST", &[("sec-fetch-site", "cross-site")]));
        let first = first.to_str().unwrap();
        let next = sticky.assign(&mut head(
            "GET",
            &[("cookie", first.split(';').next().unwrap())],
        ));
        assert_eq!(next, first.replace(PROVISIONAL, ""));
    }

    #[test]
    fn of_several_values_the_first_is_the_key() {
        let mut head = head("GET", &[("cookie", "ck-new=c; ck=a; other=1; ck=b")]);
        "ck".parse::<Sticky>().unwrap().keep_first(&mut head);
        assert_eq!(head.headers[COOKIE], "other=1; ck=a");
    }

    #[test]
    fn given_attributes_replace_the_defaults() {
        let sticky: Sticky = " Ck ; samesite=None;Secure; ".parse().unwrap();
        assert_eq!(
            sticky.name + &sticky.attributes,
            "Ck; Path=/; HttpOnly; samesite=None; Secure"
        );
        for wrong in ["", "a=b", "a b", "a; x\ry"] {
            assert!(wrong.parse::<Sticky>().is_err(), "{wrong}");
        }
    }
}
