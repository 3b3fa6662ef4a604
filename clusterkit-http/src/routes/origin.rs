//! CSRF protection: rejects changes sent by a web page of another origin.
//!
//! A browser lets every page send requests to `localhost` and to addresses in the local network. It
//! names the page's site in the `Origin` header. Other clients do not set this header. The module
//! `loopback` has a stricter rule for every route of an unsecured node on loopback.

use std::net::IpAddr;

use super::loopback::{LoopbackGuard, host};
use super::{ClusterApi, is_peer_path};
use crate::Method;
use crate::api::{Problem, ProblemCode};
use crate::server::Request;

impl ClusterApi {
    /// Lets pages of `origins` change the cluster too, which the dashboard needs behind a reverse
    /// proxy. Each origin is spelled as browsers send it, such as `https://ops.example.com`.
    #[must_use]
    pub fn allow_origins(mut self, origins: Vec<String>) -> Self {
        self.origins = origins;
        self
    }

    /// Applies `guard` to all requests, including requests for the application.
    #[must_use]
    pub fn guarded_by(mut self, guard: Option<LoopbackGuard>) -> Self {
        self.guard = guard;
        self
    }

    pub(super) fn check_guard(&self, head: &Request) -> Result<(), Problem> {
        // Peers are exempt, because they may know this node under any name. They send only `POST`
        // requests, and a browser's `POST` always has an origin.
        let is_peer = || {
            head.method() == Method::Post
                && is_peer_path(head.path())
                && head.header("origin").is_none()
        };
        let guard = self.guard.as_ref().filter(|_| !is_peer());
        let refusal =
            guard.and_then(|guard| guard.refusal(|name| Some(head.headers.get(name)?.as_bytes())));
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
        if self
            .origins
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
            let control = self.backend.control();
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
