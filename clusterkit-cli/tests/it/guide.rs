//! Runs the commands of some pages of the guide in order, and compares their output with the page.
//! `BLESS=1` updates the page.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clusterkit::admin::{Grant, Token};

use crate::dev::{Dev, program, wait_for_voters};

/// How many lines of a long output the page shows.
const SHOWN: usize = 6;
/// The commands that other tests run, mostly with [`check_sample`], because they never exit, write
/// files, or need a special cluster.
const ELSEWHERE: [&str; 9] = [
    "clusterkit new ",
    "clusterkit dev ",
    "clusterkit watch ",
    "clusterkit apply ",
    "clusterkit operations cancel ",
    "clusterkit recover ",
    "clusterkit move ",
    "clusterkit objects ",
    "clusterkit verify",
];

#[test]
fn the_commands_print_what_the_guide_shows() {
    for page in ["cli.md", "security.md", "scale.md", "deploy.md"] {
        compare(page);
    }
}

/// Runs the commands of `page_name` with a cluster of its own.
fn compare(page_name: &str) {
    let token = Token::generate(Grant::Join).unwrap().to_string();
    let dev = Dev::start(6, 4, &[], Some(&token));
    dev.hear("healthy");
    wait_for_voters(|| run(&dev, "clusterkit status"));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/operations");
    let path = path.join(page_name);
    let page = std::fs::read_to_string(&path).unwrap();
    let mut renewed = String::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        renewed += &format!("{line}\n");
        let Some(command) = line.strip_prefix("$ ") else {
            continue;
        };
        let is_elsewhere = ELSEWHERE.iter().any(|prefix| command.starts_with(prefix));
        let mut printed = Vec::new();
        while let Some(line) =
            lines.next_if(|line| !line.starts_with("$ ") && !line.starts_with("```"))
        {
            printed.push(line);
        }
        if is_elsewhere {
            renewed.extend(printed.iter().flat_map(|line| [line, "\n"]));
            continue;
        }
        let actual = run(&dev, command);
        let shown: Vec<&str> = actual.lines().take(SHOWN).map(without_secret).collect();
        renewed.extend(shown.iter().flat_map(|line| [line, "\n"]));
        if actual.lines().count() > SHOWN {
            renewed += "...\n";
        }
        if std::env::var_os("BLESS").is_none() {
            check(page_name, command, &printed, &actual);
        }
    }
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(path, renewed).unwrap();
    }
}

/// Fails unless `actual` has the shape of the sample in `docs/guides/operations/cli.md` that begins
/// with `first`.
pub(crate) fn check_sample(first: &str, actual: &str) {
    let page = std::fs::read_to_string("../docs/guides/operations/cli.md").unwrap();
    let from = page.find(first).unwrap();
    let sample = page[from..].split("```").next().unwrap();
    let printed: Vec<&str> = sample
        .lines()
        .filter(|line| !line.starts_with("$ "))
        .collect();
    check("cli.md", first, &printed, actual);
}

#[test]
fn the_guide_has_every_command() {
    let page = std::fs::read_to_string("../docs/guides/operations/cli.md").unwrap()
        + &std::fs::read_to_string("../docs/guides/operations/security.md").unwrap()
        + &std::fs::read_to_string("../docs/guides/operations/deploy.md").unwrap();
    let help = Command::new(program()).arg("-h").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    let commands = help.split("Commands:\n").nth(1).unwrap().lines();
    let commands = commands.map_while(|line| line.split_whitespace().next());
    let mut count = 0;
    for command in commands {
        let is_there = page.contains(&format!("$ clusterkit {command}"));
        assert!(
            is_there,
            "the guide does not show what `clusterkit {command}` prints"
        );
        count += 1;
    }
    assert!(count > 20, "{help}");
}

/// Runs `command` as a shell does, and returns what a terminal shows, without progress.
fn run(dev: &Dev, command: &str) -> String {
    let directory = Path::new(program()).parent().unwrap();
    let path = std::env::var("PATH").unwrap();
    let output = Command::new("sh")
        .args(["-ec", command])
        .current_dir(dev.directory())
        .env("PATH", format!("{}:{path}", directory.display()))
        .env("CLUSTERKIT_CONNECT", dev.address(1))
        .env("CLUSTERKIT_CLI_TOKEN_FILE", operator(dev))
        .env("DATA_DIR", dev.directory().join("node-1"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let results = String::from_utf8(output.stdout).unwrap();
    let words = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{command}: {results}{words}");
    let words = words.lines().filter(|line| !line.starts_with(' '));
    let actual: Vec<&str> = if results.ends_with('\n') {
        results.lines().chain(words).collect()
    } else {
        // A raw value is printed last, because it may end without a newline.
        words.chain(results.lines()).collect()
    };
    actual.join("\n")
}

fn operator(dev: &Dev) -> PathBuf {
    dev.directory().join("node-1/operator")
}

/// Fails if the page shows a line that the command did not print.
fn check(page: &str, command: &str, printed: &[&str], actual: &str) {
    let shapes: Vec<String> = actual.lines().map(shape).collect();
    let known: BTreeSet<&String> = shapes.iter().collect();
    let printed: Vec<String> = printed.iter().map(|line| shape(line)).collect();
    let is_alike = printed.first() == shapes.first()
        && printed
            .iter()
            .all(|line| line == "..." || known.contains(line));
    assert!(
        is_alike,
        "`{command}` prints something else than {page} shows. If it is right, run this test with \
         BLESS=1.\n{actual}"
    );
}

/// Returns `line` without the secret of a token.
fn without_secret(line: &str) -> &str {
    match line.get(..9) {
        Some("ck1_join_") => "ck1_join_...",
        _ if line.starts_with("ck1_") => "ck1_read_...",
        _ => line,
    }
}

/// Returns `line` without what differs from run to run: numbers, times, secrets and spaces.
fn shape(line: &str) -> String {
    let words = line.split_whitespace().map(|word| {
        let is_random = |part: &str| part.len() >= 8 && part.chars().all(|c| c.is_ascii_hexdigit());
        if word.starts_with("ck1_") {
            return String::from("TOKEN");
        }
        let word = match word.trim_end_matches(':').rsplit_once('-') {
            Some((before, part)) if is_random(part) => format!("{before}-"),
            _ => word.to_owned(),
        };
        let mut shape = String::new();
        for c in word.chars() {
            if !c.is_ascii_digit() {
                shape.push(c);
            } else if !shape.ends_with('0') {
                shape.push('0');
            }
        }
        // A timestamp on a whole second has no fraction.
        shape.replace("0.0Z", "0Z")
    });
    // Lists of numbers have any length.
    words
        .filter(|word| word != "0,")
        .collect::<Vec<_>>()
        .join(" ")
}
