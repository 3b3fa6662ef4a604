//! [`FindingLog`]: writes one line when a finding begins, and one when it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::status::{Finding, Severity};
use clusterkit_core::text::escaped;
use clusterkit_core::time::Instant;

/// How long a finding must hold, or be gone, before it is logged. This way, an election or an
/// ordinary restart writes no line.
const CONFIRMED_AFTER: Duration = Duration::from_secs(2);

/// Findings with these codes have no subject that tells them apart.
const CODES_OF_MANY_CAUSES: [&str; 3] = ["setting", "application", "paused"];

/// The identity of a finding: the parts that stay the same while it holds for one node or token.
/// Its text and its other subjects may change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    code: String,
    variant: String,
    subject: String,
}

struct Entry {
    first_seen: Instant,
    last_seen: Instant,
    /// The highest severity that has been written.
    logged: Option<Severity>,
}

#[derive(Default)]
pub(crate) struct FindingLog {
    entries: BTreeMap<Key, Entry>,
    updated_at: Instant,
}

impl FindingLog {
    /// Returns whether no beginning or end waits for its confirmation.
    pub(crate) fn is_settled(&self) -> bool {
        let mut entries = self.entries.values();
        entries.all(|entry| entry.logged.is_some() && entry.last_seen == self.updated_at)
    }

    /// Updates the log with the `findings` that hold `now`. Without a quorum, no finding is logged
    /// as ended, because the status then lacks most of the findings that may still hold.
    pub(crate) fn update(&mut self, findings: &[Finding], has_quorum: bool, now: Instant) {
        self.updated_at = now;
        for finding in findings {
            let mut is_news = false;
            for key in keys(finding) {
                let entry = self.entries.entry(key).or_insert(Entry {
                    first_seen: now,
                    last_seen: now,
                    logged: None,
                });
                entry.last_seen = now;
                if now >= entry.first_seen + CONFIRMED_AFTER
                    && entry.logged < Some(finding.severity)
                {
                    entry.logged = Some(finding.severity);
                    is_news = true;
                }
            }
            if is_news {
                log_beginning(finding);
            }
        }
        let mut ended: BTreeMap<String, Vec<String>> = BTreeMap::new();
        self.entries.retain(|key, entry| {
            if entry.logged.is_none() {
                return entry.last_seen == now;
            }
            let has_ended = has_quorum && now >= entry.last_seen + CONFIRMED_AFTER;
            if has_ended {
                ended
                    .entry(key.code.clone())
                    .or_default()
                    .push(key.subject.clone());
            }
            !has_ended
        });
        for (finding, mut subjects) in ended {
            subjects.dedup();
            let subject = Some(escaped(&subjects.join(", "))).filter(|names| !names.is_empty());
            tracing::info!(finding, subject, "the finding has ended");
        }
    }
}

fn keys(finding: &Finding) -> Vec<Key> {
    let mut variant = String::new();
    if CODES_OF_MANY_CAUSES.contains(&&*finding.code) {
        // The cause of a notice begins with the nodes that report it.
        let words = finding.cause.rsplit(": ").next().unwrap_or_default();
        variant.extend(words.chars().filter(|c| !c.is_ascii_digit()));
    }
    let key = |subject: &String| Key {
        code: finding.code.clone(),
        variant: variant.clone(),
        subject: subject.clone(),
    };
    if finding.subject.is_empty() {
        return vec![key(&String::new())];
    }
    finding.subject.iter().map(key).collect()
}

fn log_beginning(finding: &Finding) {
    let advice = finding
        .advice
        .as_deref()
        .map(|advice| format!("; {advice}"));
    let line = escaped(&(finding.cause.clone() + &advice.unwrap_or_default()));
    let code = &*finding.code;
    match finding.severity {
        Severity::Unavailable => tracing::error!(finding = code, "{line}"),
        Severity::Warning | Severity::Degraded if finding.part_of.is_none() => {
            tracing::warn!(finding = code, "{line}")
        }
        _ => tracing::info!(finding = code, "{line}"),
    }
}
