//! The rules about tokens that expire.

use alloc::format;
use alloc::string::ToString;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use super::text::rounded;
use crate::security::{Grant, TokenRecord};
use crate::text::{escaped, shell_word};
use crate::time::UnixMillis;

/// The earliest warning comes this long before an expiry, as for certificates.
const NOTICE_MAX: Duration = Duration::from_hours(4 * 24);

/// The warning about a short-lived token lasts for its lifetime divided by this number.
const NOTICE_PART: u32 = 4;

/// The maximum number of findings about client tokens. `clusterkit token list` shows all tokens.
const TOKENS_SHOWN_MAX: usize = 5;

/// Warns if the last join token is about to expire or has expired, until a new one is created.
/// Revoking all join tokens is deliberate, and causes no finding.
pub(super) fn join(facts: &Facts<'_>) -> Vec<Finding> {
    let tokens = usable(facts).filter(|token| token.grant == Grant::Join);
    let last = tokens.max_by_key(|token| token.expires_at.unwrap_or(UnixMillis(u64::MAX)));
    Vec::from_iter(last.and_then(|token| {
        let advice = "no node can join without one, or replace a lost disk: make another with \
                      `clusterkit token create --role join`";
        Some(expiry(token, "the last join token", facts.now)?.advise(advice))
    }))
}

/// Warns of client tokens that expire. A warning ends when the token is revoked, or when it has
/// lasted as long after the expiry as before it.
pub(super) fn clients(facts: &Facts<'_>) -> Vec<Finding> {
    let tokens = usable(facts).filter(|token| token.grant != Grant::Join);
    let findings = tokens.filter_map(|token| {
        let end = token.expires_at?;
        let finding = expiry(token, "the token", facts.now);
        let advice = format!(
            "give its clients a new one from `clusterkit token create`, and run `clusterkit token \
             revoke {}`",
            shell_word(&escaped(&token.name))
        );
        Some(
            finding
                .filter(|_| facts.now < end + notice(token, end))?
                .advise(advice),
        )
    });
    findings.take(TOKENS_SHOWN_MAX).collect()
}

/// Returns the tokens that are neither revoked nor used up. They may have expired.
fn usable<'a>(facts: &Facts<'a>) -> impl Iterator<Item = &'a TokenRecord> {
    let tokens = facts.state.security().tokens.iter();
    tokens.filter(|token| !token.revoked && token.uses_left != Some(0))
}

fn notice(token: &TokenRecord, end: UnixMillis) -> Duration {
    NOTICE_MAX.min(end.saturating_since(token.created_at) / NOTICE_PART)
}

fn expiry(token: &TokenRecord, what: &str, now: UnixMillis) -> Option<Finding> {
    let end = token.expires_at?;
    let left = end.saturating_since(now);
    let name = escaped(&token.name);
    if left > notice(token, end) {
        return None;
    }
    let cause = if left.is_zero() {
        format!("{what} `{name}` has expired")
    } else {
        format!("{what} `{name}` expires in {}", rounded(left))
    };
    let finding = Finding {
        subject: vec![token.name.to_string()],
        ..Finding::new("token_expiry", Severity::Warning, cause)
    };
    Some(finding.since(left.is_zero().then_some(end)))
}
