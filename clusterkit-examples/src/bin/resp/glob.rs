//! The patterns of `KEYS` and `SCAN`: `*`, `?`, `[a-c]`, `[^a]`, and `\` as the escape.

pub(super) fn matches(mut pattern: &[u8], mut key: &[u8]) -> bool {
    // Backtracking to the last star is enough, and keeps the time from growing exponentially.
    let mut last_star = None;
    while let [byte, key_rest @ ..] = key {
        if let [b'*', rest @ ..] = pattern {
            last_star = Some((pattern, key_rest));
            pattern = rest;
        } else if let Some(rest) = match_byte(pattern, *byte) {
            pattern = rest;
            key = key_rest;
        } else if let Some(retry) = last_star {
            (pattern, key) = retry;
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// Returns the rest of `pattern` if its first element matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', class @ ..] => match_class(class, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

fn match_class(class: &[u8], byte: u8) -> Option<&[u8]> {
    let is_negated = class.starts_with(b"^");
    let mut class = &class[usize::from(is_negated)..];
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_member != is_negated).then_some(rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (*from..=*to).contains(&byte);
        class = rest;
    }
}
