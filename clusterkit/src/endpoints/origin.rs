//! CSRF protection: rejects changes sent by a web page of another origin.
//!
//! A browser lets every page send requests to `localhost` and to addresses in the local network. It
//! names the page's site in the `Origin` header. Other clients do not set this header. The type
//! `LoopbackGuard` has a stricter rule for every route of an unsecured node on loopback.

use std::net::IpAddr;

use clusterkit_http::Method;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::server::{Request, host};

use super::{ClusterApi, Port, is_peer_path};

impl ClusterApi {
    pub(super) fn check_guard(&self, head: &Request) -> Result<(), Problem> {
        // Peers are exempt, because they may know this node under any name. They send only `POST`
        // requests, and a browser's `POST` always has an origin.
        let is_peer = || {
            head.method() == Method::Post
                && is_peer_path(head.path())
                && head.header("origin").is_none()
        };
        let guard = self.node.loopback_guard.get();
        let guard = guard.filter(|_| self.port == Port::Cluster && !is_peer());
        let refusal = guard.and_then(|guard| guard.refusal(|name| head.header_bytes(name)));
        refusal.map_or(Ok(()), |reason| {
            Err(Problem::new(ProblemCode::Forbidden, reason))
        })
    }

    /// Refuses a change from a page that this node has not served, unless its origin is allowed.
    pub(super) fn check_origin(&self, head: &Request) -> Result<(), Problem> {
        let Some(origin) = head.header("origin") else {
            return Ok(());
        };
        if matches!(head.method(), Method::Get | Method::Head) {
            return Ok(());
        }
        let origins = &self.node.settings.reception.origins;
        if origins
            .iter()
            .any(|allowed| allowed.eq_ignore_ascii_case(origin))
        {
            return Ok(());
        }
        let site = origin.split_once("://").map(|(_, site)| site);
        let is_same = site.is_some_and(|site| {
            head.header("host")
                .is_some_and(|host| host.eq_ignore_ascii_case(site))
        });
        // DNS rebinding: the owner of a foreign name can point it at this node after the page has
        // loaded.
        if is_same && site.is_some_and(|site| self.is_own_name(host(site))) {
            return Ok(());
        }
        let message = format!(
            "a web page of `{origin}` may not change the cluster; behind a reverse proxy, add it \
             to the option `allow_origin` (CLUSTERKIT_ALLOWED_ORIGINS)"
        );
        Err(Problem::new(ProblemCode::Forbidden, message))
    }

    /// Returns whether `name` is `localhost`, an IP address, or a host name that a member has
    /// announced.
    fn is_own_name(&self, name: &str) -> bool {
        let is_announced = || {
            let control = self.node.served_control();
            control.is_some_and(|control| {
                let view = control.view();
                view.state
                    .nodes()
                    .any(|node| host(&node.address).eq_ignore_ascii_case(name))
            })
        };
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok() || is_announced()
    }
}
