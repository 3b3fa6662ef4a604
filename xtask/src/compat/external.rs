//! The interface outside of Rust: flags, variables, routes with their fields, metrics, exit codes.
//!
//! Flags and the agent's exit codes come from the built binaries. The rest comes from the reference pages and the
//! OpenAPI document, which tests compare with the code.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::harness::ProgramArgs;

const AGENT: &str = "clusterkit-agent";

/// Why the agent exits, and the arguments that cause it before its node starts.
const AGENT_EXITS: [(&str, &[&str]); 7] = [
    ("an unknown flag", &["--no-such-flag"]),
    ("another error", &["--store", "/dev/null", "--", "/bin/sh"]),
    ("a missing command", &["--", "./missing"]),
    ("a command that is not executable", &["--", "/dev/null"]),
    ("the application's 0", &["--", "/bin/sh", "-c", "exit 0"]),
    ("the application's 7", &["--", "/bin/sh", "-c", "exit 7"]),
    (
        "a killed application",
        &["--", "/bin/sh", "-c", "kill -9 $$"],
    ),
];

pub(super) fn items(root: &Path) -> anyhow::Result<BTreeSet<String>> {
    let page = |name: &str| {
        let text = std::fs::read_to_string(root.join("docs").join(name));
        text.with_context(|| format!("cannot read docs/{name}"))
    };
    let mut items = BTreeSet::new();
    for name in ["kv", "clusterkit", AGENT] {
        let binary = ProgramArgs::of(false, None).prepare_program(name)?;
        command_line(&binary, &[name], &mut items)?;
        if name == AGENT {
            agent_exit_codes(&binary, &mut items)?;
        }
    }
    for name in first_column(&page("reference/options.md")?).flat_map(code_spans) {
        items.insert(format!("variable {name}"));
    }
    for name in first_column(&page("guides/operations/monitoring.md")?).flat_map(code_spans) {
        if name.starts_with("clusterkit_") {
            items.insert(format!("metric {name}"));
        }
    }
    for code in first_column(&page("guides/operations/cli.md")?) {
        if code.parse::<u8>().is_ok() {
            items.insert(format!("exit code {code}"));
        }
    }
    let openapi: Value = serde_json::from_str(&page("openapi.json")?)?;
    http("route", &openapi["paths"], &mut items);
    http("json", &openapi["components"]["schemas"], &mut items);
    Ok(items)
}

fn agent_exit_codes(binary: &Path, items: &mut BTreeSet<String>) -> anyhow::Result<()> {
    for (cause, args) in AGENT_EXITS {
        let directory = tempfile::tempdir()?;
        let ended = Command::new(binary)
            .args(["--listen", "127.0.0.1:0", "--key", "segment:0"])
            .args(args)
            .env_clear()
            .envs([("NODE_ID", "node-1"), ("HTTP_ADDR", "127.0.0.1:0")])
            .current_dir(&directory)
            .output();
        let status = ended.with_context(|| format!("cannot run {AGENT}"))?.status;
        let code = status
            .code()
            .with_context(|| format!("{AGENT}: {status}"))?;
        items.insert(format!("agent exit code {code} for {cause}"));
    }
    Ok(())
}

/// Returns the first cell of every row of the tables in `page`.
fn first_column(page: &str) -> impl Iterator<Item = &str> {
    let rows = page.lines().filter_map(|line| line.strip_prefix('|'));
    rows.filter_map(|row| row.split('|').next()).map(str::trim)
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Adds the flags and variables of `command` and of its subcommands.
fn command_line(
    binary: &Path,
    command: &[&str],
    items: &mut BTreeSet<String>,
) -> anyhow::Result<()> {
    let name = command.join(" ");
    let mut help = Command::new(binary);
    let help = help.args(&command[1..]).arg("-h").env_clear().output();
    let help = help.with_context(|| format!("cannot run {}", binary.display()))?;
    ensure!(
        help.status.success(),
        "`{name} -h` ended with {}",
        help.status
    );
    let help = String::from_utf8(help.stdout)?;
    items.insert(format!("command {name}"));
    items.extend(options(&help).map(|option| format!("command {name} {option}")));
    let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let commands = commands.map_while(|line| line.split_whitespace().next());
    for subcommand in commands.filter(|subcommand| *subcommand != "help") {
        command_line(binary, &[command, &[subcommand]].concat(), items)?;
    }
    Ok(())
}

/// Returns the flags (`--zone`) and variables (`$ZONE`) in the help that clap prints.
fn options(help: &str) -> impl Iterator<Item = String> {
    let name = |word: &str| -> String {
        let is_name = |letter: &char| letter.is_alphanumeric() || "-_".contains(*letter);
        word.chars().take_while(is_name).collect()
    };
    let words = help.lines().map(str::split_whitespace);
    let flags = words.flat_map(|words| words.take_while(|word| word.starts_with('-')));
    let variables = help.split("[env: ").skip(1);
    let variables = variables.map(move |rest| format!("${}", name(rest)));
    flags.map(name).filter(|flag| flag != "-").chain(variables)
}

/// Adds a line for each route, parameter, field, type and constant below `node` of an OpenAPI
/// document. Prose and the order of alternatives are left out.
fn http(path: &str, node: &Value, items: &mut BTreeSet<String>) {
    let Some(members) = node.as_object() else {
        return;
    };
    for (key, value) in members {
        let each = value
            .as_array()
            .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
        for value in each {
            match key.as_str() {
                "type" | "const" | "enum" | "$ref" => {
                    let text = value
                        .as_str()
                        .map_or_else(|| value.to_string(), str::to_owned);
                    let text = text.trim_start_matches("#/components/schemas/");
                    items.insert(format!("{path}: {text}"));
                }
                "properties" => {
                    for (field, schema) in value.as_object().into_iter().flatten() {
                        items.insert(format!("{path}.{field}"));
                        http(&format!("{path}.{field}"), schema, items);
                    }
                }
                "parameters" => {
                    let name = value["name"].as_str().unwrap_or_default();
                    http(&format!("{path} ?{name}"), &value["schema"], items);
                }
                "oneOf" | "anyOf" | "allOf" | "schema" | "content" | "responses" => {
                    http(path, value, items);
                }
                _ => http(&format!("{path} {key}"), value, items),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_and_variables_are_read_from_the_help_but_not_from_its_prose() {
        let help = "Options:\n  -o, --output <FORM>  Unlike --json [env: OUTPUT=]\n      --secure[=<true|false>]\n";
        let found: Vec<String> = options(help).collect();
        assert_eq!(found, ["-o", "--output", "--secure", "$OUTPUT"]);
    }

    #[test]
    fn routes_are_listed_with_parameters_and_fields_but_without_prose() {
        let body = json!({"oneOf": [{"properties": {"type": {"type": ["string", "null"]}}}]});
        let paths = json!({"/v1/a": {"get": {
            "summary": "Prose",
            "parameters": [{"name": "key", "schema": {"type": "string"}}],
            "responses": {"200": {"content": {"text/json": {"schema": body}}}},
        }}});
        let mut items = BTreeSet::new();
        http("route", &paths, &mut items);
        let expected = [
            "route /v1/a get 200 text/json.type",
            "route /v1/a get 200 text/json.type: null",
            "route /v1/a get 200 text/json.type: string",
            "route /v1/a get ?key: string",
        ];
        assert_eq!(Vec::from_iter(items), expected);
    }
}
