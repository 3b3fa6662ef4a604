//! The versions of the peer wire format: members send the versions that they read in a header, and
//! need one in common. The format itself is in `clusterkit-raft`.

use std::ops::RangeInclusive;

/// The versions of the peer wire format that this build reads.
pub(crate) const VERSIONS: RangeInclusive<u32> = 1..=1;

/// Returns the value of the header [`WIRE`](crate::headers::WIRE) for `versions`.
pub(crate) fn text(versions: &RangeInclusive<u32>) -> String {
    match (versions.start(), versions.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    }
}

/// Returns whether `theirs`, the header of the sender, and `ours` have a version in common.
pub(crate) fn have_common(theirs: &str, ours: &RangeInclusive<u32>) -> bool {
    let (first, last) = theirs.split_once('-').unwrap_or((theirs, theirs));
    match (first.parse::<u32>(), last.parse::<u32>()) {
        (Ok(first), Ok(last)) => first.max(*ours.start()) <= last.min(*ours.end()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_can_talk_if_they_have_a_version_in_common() {
        let check = |theirs: &str, ours, expected| {
            assert_eq!(have_common(theirs, &ours), expected, "{theirs}, {ours:?}");
        };
        check("1", 1..=1, true);
        check("1", 1..=2, true);
        check("2-4", 1..=2, true);
        check("1-2", 2..=3, true);
        check("1", 2..=3, false);
        check("4-5", 2..=3, false);
        for malformed in ["", "-", "x", "1-", "3-1", "-1", "1.5"] {
            check(malformed, 1..=9, false);
        }
        assert_eq!(text(&(1..=1)), "1");
        assert_eq!(text(&(1..=3)), "1-3");
    }
}
