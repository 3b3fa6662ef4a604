//! Lets the agent find the key of a request. The first line of the input is the request target, and
//! each further line is a header.
//!
//! The owner finds the same key as the forwarding node, and so does a server that decodes the path
//! before it splits it. No accepted path is the path of a hook.
#![no_main]
#![allow(dead_code, reason = "the modules belong to another crate")]

#[path = "../../clusterkit-agent/src/key.rs"]
mod key;
#[path = "../../clusterkit-agent/src/problem.rs"]
mod problem;

use axum::http::Request;
use clusterkit::internal::rules;
use percent_encoding::percent_decode_str;

const HEADERS: [&str; 6] = ["cookie", "x-k", "x_k", "connection", "upgrade", "te"];

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut lines = input.split(|byte| *byte == b'\n');
    let mut request = Request::get(lines.next().unwrap_or_default());
    for (choice, value) in lines.filter_map(<[u8]>::split_first) {
        request = request.header(HEADERS[usize::from(*choice) % HEADERS.len()], value);
    }
    let Ok((mut head, ())) = request.body(()).map(Request::into_parts) else {
        return;
    };
    rules::clean_request(&mut head.headers);
    let mut forwarded = head.clone();
    rules::prepare_hop(
        &mut forwarded.headers,
        head.headers.contains_key("upgrade"),
        false,
    );
    rules::clean_request(&mut forwarded.headers);
    let decoded = Vec::from_iter(percent_decode_str(head.uri.path()));
    let segments = decoded.split(|byte| *byte == b'/');
    let segments = Vec::from_iter(segments.filter(|segment| !segment.is_empty()));

    for source in ["segment:1", "query:k", "header:x-k", "cookie:k"] {
        let routes = key::Routes {
            keys: vec![source.parse().expect("a source")],
            local: Vec::new(),
            hooks: Some(String::from("/h")),
        };
        let found = routes.key(&head).ok();
        assert_eq!(found, routes.key(&forwarded).ok());
        let Some(found) = found else { continue };
        let key = found.expect("no path is local");
        assert!(!key.is_empty() && !segments.contains(&&b".."[..]));
        assert!(
            segments
                .first()
                .is_none_or(|first| !first.eq_ignore_ascii_case(b"h"))
        );
        if source == "segment:1" {
            let rest = segments[1].strip_prefix(&*key).expect("the same key");
            assert!(rest.is_empty() || rest.starts_with(b";jsessionid="));
        }
    }
});
