//! [`UpgradeSteps`]: the deliberate breaking changes that the changelog declares for this version.
//!
//! A step is a bullet under `### Upgrade steps`. The code spans at its beginning name what is gone.
//! A `diff` code block in the step is the edit that programs need.

use std::collections::BTreeSet;

pub(super) const HEADING: &str = "### Upgrade steps";

#[derive(Debug, Default)]
pub(super) struct UpgradeSteps {
    gone: BTreeSet<String>,
    edits: Vec<Edit>,
}

impl UpgradeSteps {
    /// Reads the steps of `version`. After the version, its heading says "unreleased", or has a
    /// date in the commit that makes the release.
    pub(super) fn parse(changelog: &str, version: &str) -> Self {
        let is_heading = |line: &str| line.split(' ').take(2).eq(["##", version]);
        let version = changelog.lines().skip_while(|line| !is_heading(line));
        let version = version.skip(1).take_while(|line| !line.starts_with("## "));
        let section = version.skip_while(|line| *line != HEADING).skip(1);
        let mut lines = section.take_while(|line| !line.starts_with("### "));
        let mut steps = Self::default();
        while let Some(line) = lines.next() {
            if let Some(bullet) = line.strip_prefix("- ") {
                steps.gone.extend(leading_code_spans(bullet));
            } else if let Some((indent, language)) = line.split_once("```") {
                let block = lines.by_ref().take_while(|line| line.trim() != "```");
                let block = Vec::from_iter(block.map(|line| line.trim_prefix(indent)));
                if language == "diff" {
                    let hunks = block.split(|line| line.starts_with("@@"));
                    steps.edits.extend(hunks.filter_map(Edit::parse));
                }
            }
        }
        steps
    }

    /// Returns whether a step says that `name` is gone.
    pub(super) fn excuses(&self, name: &str) -> bool {
        self.gone.contains(name)
    }

    /// Makes the edits of all steps in `text`, as a user would.
    pub(super) fn apply(&self, text: String) -> String {
        self.edits.iter().fold(text, |text, edit| edit.apply(&text))
    }
}

/// Returns `a`, `b` and `c` for "`a`, `b` and `c` are gone: use `d`".
fn leading_code_spans(mut text: &str) -> Vec<String> {
    let mut spans = Vec::new();
    while let Some((span, rest)) = text.strip_prefix('`').and_then(|text| text.split_once('`')) {
        spans.push(span.to_owned());
        text = rest.trim_prefix(',').trim_prefix(" and").trim_start();
    }
    spans
}

/// One hunk of a diff. Its text may begin and end within a line, and matches at any indentation.
#[derive(Debug)]
struct Edit {
    old: String,
    new: String,
}

impl Edit {
    fn parse(hunk: &[&str]) -> Option<Self> {
        let side = |without: char| {
            let lines = hunk.iter().filter(|line| !line.starts_with(without));
            Vec::from_iter(lines.map(|line| line.get(1..).unwrap_or_default())).join("\n")
        };
        let old = side('+');
        let new = side('-');
        if !old.trim().is_empty() {
            Some(Self { old, new })
        } else {
            None
        }
    }

    fn apply(&self, text: &str) -> String {
        let first_line = self.old.lines().next().unwrap_or_default();
        let mut edited = String::new();
        let mut copied = 0;
        for (start, _) in text.match_indices(first_line) {
            let line = text[..start].rsplit('\n').next().unwrap_or_default();
            let indent = &line[..line.len() - line.trim_start().len()];
            let old = indented(&self.old, indent);
            let end = start + old.len();
            let is_match = start >= copied && text[start..].starts_with(&old);
            if is_match && !splits_word(text, start) && !splits_word(text, end) {
                edited += &text[copied..start];
                edited += &indented(&self.new, indent);
                copied = end;
            }
        }
        edited + &text[copied..]
    }
}

/// Indents the lines after the first one, except for empty ones.
fn indented(text: &str, indent: &str) -> String {
    let lines = text.split('\n').enumerate().map(|(number, line)| {
        let is_indented = number > 0 && !line.is_empty();
        [if is_indented { indent } else { "" }, line].concat()
    });
    Vec::from_iter(lines).join("\n")
}

fn splits_word(text: &str, at: usize) -> bool {
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    text[..at].ends_with(is_word) && text[at..].starts_with(is_word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(bullets: &str) -> UpgradeSteps {
        UpgradeSteps::parse(&format!("## 2 (unreleased)\n\n{HEADING}\n\n{bullets}"), "2")
    }

    #[test]
    fn a_step_excuses_only_the_names_that_begin_it() {
        let steps = steps("- `A`, `B` and `kv --c` are gone: use `D`.\n- Replace `E`.\n");
        assert_eq!(Vec::from_iter(&steps.gone), ["A", "B", "kv --c"]);
        assert!(steps.excuses("kv --c") && !steps.excuses("--c"));
    }

    #[test]
    fn other_sections_and_released_versions_excuse_nothing() {
        let later = format!("- `A`\n\n### Removed\n\n- `B`\n\n## 1\n\n{HEADING}\n\n- `C`\n");
        assert_eq!(Vec::from_iter(&steps(&later).gone), ["A"]);
        let without = format!("## 2 (unreleased)\n\n- `A`\n\n## 1\n\n{HEADING}\n\n- `B`\n");
        assert!(UpgradeSteps::parse(&without, "2").gone.is_empty());
    }

    #[test]
    fn a_diff_replaces_whole_words_and_excuses_no_name() {
        let steps = steps(
            "- Rename it:\n  ```diff\n  -.zone\n  +.zone_name\n  @@\n  -Old\n  +New\n  \
             ```\n```diff\n- `A`\n```\n",
        );
        let edited = steps.apply("a.zone(Old).zones(Older, Old)".to_owned());
        assert_eq!(edited, "a.zone_name(New).zones(Older, New)");
        assert!(steps.gone.is_empty());
    }

    #[test]
    fn a_diff_of_several_lines_matches_at_any_indentation() {
        let steps = steps("```diff\n if a:\n-    b()\n+    c()\n+    d()\n```\n");
        let edited = steps.apply("  if a:\n      b()\n  if a:\n      e()\n".to_owned());
        assert_eq!(
            edited,
            "  if a:\n      c()\n      d()\n  if a:\n      e()\n"
        );
    }
}
