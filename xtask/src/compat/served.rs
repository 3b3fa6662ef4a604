//! The HTTP interfaces without an OpenAPI document, read from their source: the agent's, and `/locks`.
//!
//! The patterns know the forms in which that source names things. If it takes another form, lines go missing and the
//! check fails: add a pattern then. No line names a function or a type, so these are free to be renamed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::tokens::{self, Item, in_group, string, suffixes};

const METHODS: [&str; 6] = ["any", "delete", "get", "patch", "post", "put"];
/// The constants of the standard headers that a route may depend on.
const HEADERS: [&str; 3] = ["ETAG", "IF_MATCH", "IF_NONE_MATCH"];

pub(super) fn items(root: &Path) -> anyhow::Result<BTreeSet<String>> {
    let agent = tokens::read(&root.join("clusterkit-agent/src"))?;
    let agent = [routes(&agent), hooks(&agent), names(&agent)].into_iter();
    let mut lines = routes(&tokens::read(&root.join("clusterkit-replica/src/locks"))?);
    lines.extend(agent.flatten().map(|line| format!("agent {line}")));
    Ok(lines)
}

/// Lists the routes of axum, each with what its handler reads and writes.
fn routes(source: &[Item]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for item in source {
        for rest in suffixes(&item.tokens()) {
            let [".", "route", "(", path, ",", methods @ ..] = rest else {
                continue;
            };
            for rest in suffixes(in_group(methods)) {
                let (method, module, handler) = match *rest {
                    [method, "(", handler, ")", ..] => (method, None, handler),
                    [method, "(", module, ":", ":", handler, ")", ..] => {
                        (method, Some(module), handler)
                    }
                    _ => continue,
                };
                if let Some(path) = string(path).filter(|_| METHODS.contains(&method)) {
                    let route = format!("route {path} {method}");
                    let reached = with_callees(source, function(source, item, module, handler));
                    let details = reached.iter().flat_map(|item| details(source, item));
                    lines.extend(details.map(|detail| format!("{route} {detail}")));
                    lines.insert(route);
                }
            }
        }
    }
    lines
}

/// Finds the free function that `caller` means by `name` or `module::name`.
fn function<'a>(
    source: &'a [Item],
    caller: &Item,
    module: Option<&str>,
    name: &str,
) -> Option<&'a Item> {
    let named = source.iter().filter(|item| item.is("fn", name));
    let named = named.filter(|item| module.is_none_or(|module| item.module == module));
    named.min_by_key(|item| item.module != caller.module)
}

/// Returns `handler`, and the free functions that it calls directly or through others.
fn with_callees<'a>(source: &'a [Item], handler: Option<&'a Item>) -> Vec<&'a Item> {
    let (mut reached, mut pending) = (Vec::<&Item>::new(), Vec::from_iter(handler));
    while let Some(item) = pending.pop() {
        if reached.iter().any(|known| std::ptr::eq(*known, item)) {
            continue;
        }
        reached.push(item);
        pending.extend(suffixes(&item.tokens()).filter_map(|rest| match *rest {
            [module, ":", ":", name, "(", ..] => function(source, item, Some(module), name),
            ["." | ":", ..] => None,
            [_, name, "(", ..] | ["map" | "map_or_else", "(", name, ")" | ",", ..] => {
                function(source, item, None, name)
            }
            _ => None,
        }));
    }
    reached
}

/// Lists the parameters, fields, statuses and headers that a function names.
fn details(source: &[Item], function: &Item) -> Vec<String> {
    let mut found = Vec::new();
    for rest in suffixes(&function.tokens()) {
        let (kind, names) = match *rest {
            ["Query", "<", name, ">", ..] => ("?", fields(source, name)),
            ["uri", ",", name, ..] | ["Query", "(", "String", ":", ":", "from", "(", name, ..] => {
                ("?", Vec::from_iter(string(name)))
            }
            [":", name, "=", "serde_json", ..] => ("request.", fields(source, name)),
            ["json", "!", "(", ref body @ ..] => ("response.", keys(body)),
            ["format", "!", "(", text, ..] if text.starts_with("r#\"{{") => {
                let before_values = text.rsplit("\":").skip(1);
                let keys = before_values.filter_map(|part| part.rsplit('"').next());
                ("response.", keys.collect())
            }
            ["StatusCode", ":", ":", status, ..] => ("status ", vec![status]),
            [header, ..] if HEADERS.contains(&header) => ("header ", vec![header]),
            _ => continue,
        };
        found.extend(names.iter().map(|name| format!("{kind}{name}")));
    }
    found
}

/// Returns the keys in the arguments of a `json!`.
fn keys<'a>(arguments: &'a [&'a str]) -> Vec<&'a str> {
    let pairs = in_group(arguments).windows(2).filter(|pair| pair[1] == ":");
    pairs.filter_map(|pair| string(pair[0])).collect()
}

/// Returns the names that serde gives to the fields of the struct `name`.
fn fields<'a>(source: &'a [Item], name: &str) -> Vec<&'a str> {
    let item = source.iter().find(|item| item.is("struct", name));
    let tokens = item.map(Item::tokens).unwrap_or_default();
    let (mut fields, mut renamed, mut is_skipped) = (Vec::new(), None, false);
    for window in tokens.windows(3) {
        match *window {
            // The names are unknown, so none may count as kept.
            ["rename_all", ..] => break,
            ["rename", "=", name] => renamed = string(name),
            ["skip", ")" | ",", _] => is_skipped = true,
            [field, ":", next] if field != ":" && next != ":" => {
                fields.extend((!is_skipped).then_some(renamed.unwrap_or(field)));
                (renamed, is_skipped) = (None, false);
            }
            _ => {}
        }
    }
    fields
}

/// Lists the hooks, each a name that is followed by a JSON body, with the fields that every call sends.
fn hooks(source: &[Item]) -> BTreeSet<String> {
    let mut hooks = BTreeMap::<String, BTreeSet<String>>::new();
    for item in source {
        let (tokens, mut bodies) = (item.tokens(), BTreeMap::new());
        for rest in suffixes(&tokens) {
            let (name, body) = match *rest {
                ["let", variable, "=", "json", "!", "(", ref body @ ..] => {
                    bodies.insert(variable, body);
                    continue;
                }
                ["(", name, ",", "json", "!", "(", ref body @ ..] => (name, Some(body)),
                [name, ",", "&", variable, ..] | [name, ",", variable, ..] => {
                    (name, bodies.get(variable).copied())
                }
                _ => continue,
            };
            let is_name = |name: &&str| !name.contains([' ', '{']);
            if let Some((name, body)) = string(name).filter(is_name).zip(body) {
                let fields = keys(body)
                    .into_iter()
                    .map(|key| format!("hook {name}.{key}"));
                let lines: BTreeSet<_> = fields.chain([format!("hook {name}")]).collect();
                let hook = hooks.entry(name.to_owned());
                hook.and_modify(|known| *known = &*known & &lines)
                    .or_insert(lines);
            }
        }
    }
    hooks.into_values().flatten().collect()
}

/// Lists the agent's headers, variables, errors, sources of keys, and what it calls on the application.
fn names(source: &[Item]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for item in source {
        for rest in suffixes(&item.tokens()) {
            let (kind, name) = match *rest {
                ["StatusCode", ":", ":", status, ",", code, ..] => {
                    (&*format!("error {status}"), code)
                }
                ["IntoResponse", "for", error, ..] => {
                    let fields = fields(source, error).into_iter();
                    lines.extend(fields.map(|field| format!("error.{field}")));
                    continue;
                }
                ["header", "(", "HOOK", ",", name, ..] => ("hook", name),
                ["service", "(", name, ..] => ("service", name),
                ["env", "(", name, ..] => ("variable", name),
                ["=", name, ";", ..] if name.starts_with("\"CLUSTERKIT_") => ("variable", name),
                ["(", name, ",", _, ")", "=", ">", ..] if item.module == "key" => ("key", name),
                [name, ..] if name.starts_with("\"x-") => ("header", name),
                [path, ..]
                    if path.starts_with("\"{prefix}/") || path.starts_with("\"/clusterkit") =>
                {
                    ("calls", path)
                }
                _ => continue,
            };
            lines.extend(string(name).map(|name| format!("{kind} {name}")));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(lister: fn(&[Item]) -> BTreeSet<String>, text: &str) -> Vec<String> {
        Vec::from_iter(lister(&tokens::parse("api.rs", text).unwrap()))
    }

    #[test]
    fn a_route_has_the_parameters_and_fields_of_its_own_handler() {
        let source = r#"
            fn router() { Router::new().route("/a", get(read).put(api::write)) }
            struct Filter { #[serde(rename = "from")] start: u64, #[serde(skip)] cache: a::B, limit: u64 }
            fn read(filter: Query<Filter>) { lock.write(); nodes.map(describe) }
            fn describe() { json!({ "id": id }) }
            fn write() { text(&uri, "name"); StatusCode::CONFLICT }
        "#;
        let expected = [
            "route /a get",
            "route /a get ?from",
            "route /a get ?limit",
            "route /a get response.id",
            "route /a put",
            "route /a put ?name",
            "route /a put status CONFLICT",
        ];
        assert_eq!(list(routes, source), expected);
    }

    #[test]
    fn a_field_that_one_call_of_a_hook_lacks_is_not_listed() {
        let source = r#"
            fn hand_over() { let body = json!({ "token": 1, "lost": false }); retry("release", &body) }
            fn lose() { call("release", json!({ "token": 1 })) }
        "#;
        assert_eq!(list(hooks, source), ["hook release", "hook release.token"]);
    }

    #[test]
    fn comments_and_tests_keep_no_name_alive() {
        let source = r#"
            ///x-documented
            const HEADER: &str = "x-real";
            #[cfg(test)]
            mod tests { const HEADER: &str = "x-tested"; }
        "#;
        assert_eq!(list(names, source), ["header x-real"]);
    }
}
