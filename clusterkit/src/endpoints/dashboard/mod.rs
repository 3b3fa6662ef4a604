//! The dashboard: `/ui/`. Its files are in this directory, without a build step.
//!
//! All its links and redirects are relative, so that it works under the path prefix of a reverse
//! proxy.

use clusterkit_http::server::{Request, Response};

/// A file of the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct File {
    path: &'static str,
    kind: &'static str,
    text: &'static str,
}

/// The content security policy: nothing from other sites runs in the page, and no other site can
/// frame it.
const POLICY: &str = "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

/// Redirects a browser from `/` to the dashboard.
pub(crate) fn redirect_root(path: &str) -> Option<Response> {
    let is_root = path == "/" && !FILES.is_empty();
    is_root.then(|| Response::text(307, "the dashboard is at /ui/\n").header("location", "ui/"))
}

#[cfg(feature = "dashboard")]
macro_rules! files {
    ($($path:literal $kind:literal $name:literal,)+) => {
        &[$(File { path: $path, kind: $kind, text: include_str!($name) },)+]
    };
}

#[cfg(feature = "dashboard")]
const FILES: &[File] = files![
    "/ui" "text/html; charset=utf-8" "index.html",
    "/ui/style.css" "text/css; charset=utf-8" "style.css",
    "/ui/app.js" "text/javascript; charset=utf-8" "app.js",
    "/ui/cluster.js" "text/javascript; charset=utf-8" "cluster.js",
    "/ui/load.js" "text/javascript; charset=utf-8" "load.js",
    "/ui/map.js" "text/javascript; charset=utf-8" "map.js",
    "/ui/page.js" "text/javascript; charset=utf-8" "page.js",
    "/ui/panels.js" "text/javascript; charset=utf-8" "panels.js",
];

#[cfg(not(feature = "dashboard"))]
const FILES: &[File] = &[];

impl File {
    /// Returns the file with this path, which has no slash at its end.
    pub(crate) fn find(path: &str) -> Option<Self> {
        FILES.iter().find(|file| file.path == path).copied()
    }

    pub(crate) fn response(self, request: &Request) -> Response {
        if request.path() == "/ui" {
            let query = request.raw_query().map(|query| format!("?{query}"));
            return Response::empty(307)
                .header("location", format!("ui/{}", query.unwrap_or_default()));
        }
        Response::text(200, self.text)
            .header("content-type", self.kind)
            .header("content-security-policy", POLICY)
            .header("x-content-type-options", "nosniff")
            .header("cache-control", "no-cache")
    }
}
