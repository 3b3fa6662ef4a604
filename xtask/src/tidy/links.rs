//! Checks the links between the pages of the documentation, and that the book has all of them.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use super::finding::Finding;

/// The table of contents of the book.
const CONTENTS: &str = "docs/SUMMARY.md";

/// Checks `pages`, which map a path to its text. `exists` tells whether the repository has a file.
pub(super) fn check(
    pages: &BTreeMap<String, String>,
    exists: impl Fn(&str) -> bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in pages {
        for (number, line) in text.lines().enumerate() {
            for link in links(line) {
                let place = format!("{path}:{}", number + 1);
                let (file, heading) = link.split_once('#').unwrap_or((link, ""));
                let target = match file {
                    "" => path.clone(),
                    file => resolve(path, file),
                };
                let has_heading = |page: &String| {
                    heading.is_empty()
                        || page
                            .lines()
                            .any(|line| slug(line).as_deref() == Some(heading))
                };
                if !exists(&target) {
                    let message = format!("links to {target}, which does not exist");
                    findings.push(Finding::error(place, "links", message));
                } else if !pages.get(&target).is_none_or(has_heading) {
                    let message = format!("{target} has no heading #{heading}");
                    findings.push(Finding::error(place, "links", message));
                }
            }
        }
    }
    let contents = pages.get(CONTENTS).map_or("", |text| text.as_str());
    let is_missing =
        |page: &&str| *page != "SUMMARY.md" && !contents.contains(&format!("({page})"));
    let docs = pages.keys().filter_map(|path| path.strip_prefix("docs/"));
    for page in docs.filter(is_missing) {
        let message = format!("does not list {page}");
        findings.push(Finding::error(CONTENTS, "links", message));
    }
    findings
}

/// Returns the targets of the links in `line` that lead to files or headings.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let rest = line.split("](").skip(1);
    let targets = rest.filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':') && !target.contains(' '))
}

/// Returns the path of `link` on the page `page`, from the root of the repository.
fn resolve(page: &str, link: &str) -> String {
    let mut path = PathBuf::from(page);
    path.pop();
    for part in Path::new(link).components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            part => path.push(part),
        }
    }
    path.to_string_lossy().into_owned()
}

/// Returns the anchor with which a link refers to the heading `line`, or `None` if the line is not
/// a heading.
fn slug(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let keep = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    let kept = title
        .to_lowercase()
        .chars()
        .filter(keep)
        .collect::<String>();
    Some(kept.replace(' ', "-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_links_and_forgotten_pages_are_found() {
        let page = |path: &str, text: &str| (path.to_owned(), text.to_owned());
        let check = |contents: &str, text: &str| {
            let pages = BTreeMap::from([
                page("docs/SUMMARY.md", contents),
                page("docs/a.md", text),
                page("docs/b.md", "# Two words, and `code`\n"),
            ]);
            check(&pages, |path| {
                pages.contains_key(path) || path == "README.md"
            })
            .len()
        };
        let contents = "- [A](a.md)\n- [B](b.md)";
        let good = "[b](b.md#two-words-and-code) [up](../README.md) [web](https://a.b/c.md)";
        assert_eq!(check(contents, good), 0);
        assert_eq!(check("- [A](a.md)", good), 1);
        assert_eq!(check(contents, "[c](c.md)"), 1);
        assert_eq!(check(contents, "[b](b.md#three)"), 1);
    }
}
