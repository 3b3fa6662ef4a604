//! Normalises input as people type and save it: variables, flags, files and requests.
//!
//! Nodes, clients and the command line all read their input through these functions. Each one
//! ignores white space and quotes around a value. An error is the description of a valid value, for
//! the `limit` of a [`ConfigError`](clusterkit_core::config::ConfigError). Keys and values of users
//! are data, and are never normalised.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

pub use clusterkit_core::text::shell_word;
use clusterkit_core::text::{canonical_name, is_blank};
pub use clusterkit_core::text::{clean, escaped};
use jiff::{Span, SpanRelativeTo};

/// Returns whether the environment variable `name` with `value` counts as set. It counts as unset
/// if it is blank, or if it is a `*PORT` variable that Kubernetes has injected for a Service. The
/// latter case logs a warning.
#[must_use]
pub fn is_set(name: &OsStr, value: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let value = value.to_string_lossy();
    let is_injected = name.ends_with("PORT")
        && ["tcp://", "udp://", "sctp://"]
            .iter()
            .any(|scheme| value.starts_with(scheme));
    if is_injected {
        let value = escaped(&value);
        tracing::warn!(
            "ignoring {name}={value}: Kubernetes sets this variable for a Service of that name"
        );
    }
    !is_injected && !clean(&value).is_empty()
}

/// Returns a name or another free text without the white space and the quotes around it.
///
/// # Errors
/// The text is in curly quotes, which a shell passes on as a part of the value.
pub fn value(text: &str) -> Result<&str, &'static str> {
    let value = clean(text);
    if canonical_name(value) != value {
        return Err("written without the curly quotes around it");
    }
    Ok(value)
}

/// Returns a name, as [`value`] does.
///
/// # Errors
/// As [`value`]. Also fails if the text ends with a comment, which systemd and Docker pass on from
/// an environment file.
pub fn name(text: &str) -> Result<&str, &'static str> {
    let name = value(text)?;
    let mut later_words = name.split(is_blank).skip(1);
    if name.starts_with("# ") || later_words.any(|word| word.starts_with(['#', ';'])) {
        return Err(
            "written without a comment: in a file of variables, give the comment a line of its own",
        );
    }
    Ok(name)
}

/// Returns whether `text` is the keyword `name`, regardless of letter case, `-` and `_`.
#[must_use]
pub fn is_keyword(text: &str, name: &str) -> bool {
    let letters = |text: &str| text.replace(['-', '_'], "").to_ascii_lowercase();
    letters(clean(text)) == letters(name)
}

/// Parses a boolean: `true`, `yes`, `on`, `1` and their like.
///
/// # Errors
/// Any other text.
pub fn switch(text: &str) -> Result<bool, &'static str> {
    match clean(text).to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "enabled" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "disabled" | "0" => Ok(false),
        _ => Err("true or false"),
    }
}

/// Splits a list at commas and line breaks, and skips empty items.
///
/// # Errors
/// The list is in brackets or braces.
pub fn list(text: &str) -> Result<Vec<&str>, &'static str> {
    split(text, |c| matches!(c, ',' | '\n'))
}

/// Splits a list of addresses or keywords at commas, semicolons and white space.
///
/// # Errors
/// The list is in brackets or braces.
pub fn words(text: &str) -> Result<Vec<&str>, &'static str> {
    split(text, separates_words)
}

const fn separates_words(c: char) -> bool {
    matches!(c, ',' | ';') || is_blank(c)
}

fn split(text: &str, at: fn(char) -> bool) -> Result<Vec<&str>, &'static str> {
    let text = clean(text);
    if text.starts_with(['[', '{']) && text.ends_with([']', '}']) {
        return Err("a list without brackets or braces around it, like `a,b`");
    }
    let items = text.split(at).map(clean);
    Ok(items.filter(|item| !item.is_empty()).collect())
}

/// Returns the `host:port` of an address, which may be a URL. The caller validates the result.
#[must_use]
pub fn address(text: &str) -> String {
    let text = clean(text);
    let mut schemes = ["http://", "https://", "tcp://"].into_iter();
    let bare = schemes.find_map(|scheme| strip_prefix(text, scheme));
    let bare = bare.unwrap_or(text);
    let bare = match bare.split_once('/') {
        // Strip the path only if no further address follows it, which would silently be dropped
        // too.
        Some((authority, path)) if !path.contains(separates_words) => authority,
        _ => bare,
    };
    match strip_prefix(bare, "localhost:") {
        Some(port) => format!("localhost:{port}"),
        None => bare.to_owned(),
    }
}

/// Parses a port, `8080` or `:8080`.
///
/// # Errors
/// Any other text.
pub fn port(text: &str) -> Result<u16, &'static str> {
    let text = clean(text);
    let number = text.trim_prefix(':').parse();
    number.map_err(|_| "a port, 0 to 65535")
}

/// Parses a duration with units: `1.5s`, `1h30m`, `2 days`. A day has 24 hours.
///
/// # Errors
/// A number without a unit, a negative duration, months, years, or any other text.
pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let text = clean(text).to_ascii_lowercase().replace(is_blank, " ");
    // `1,500ms` has a decimal separator in one country and a thousands separator in another.
    let mut after_commas = text.split(',').skip(1);
    let is_ambiguous = after_commas.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let span = text.parse::<Span>().ok().filter(|_| !is_ambiguous);
    span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok())
        .and_then(|duration| Duration::try_from(duration).ok())
        .ok_or("a duration with a unit (ms, s, m, h, d or w), like `1.5s` or `1h30m`")
}

/// Parses a number of milliseconds, or a [`duration`].
///
/// # Errors
/// Any other text.
pub fn millis(text: &str) -> Result<Duration, &'static str> {
    let number = clean(text).parse().map(Duration::from_millis);
    let parsed = number.or_else(|_| duration(text));
    parsed.map_err(|_| "whole milliseconds, or a duration with a unit, like `1.5s` or `1h30m`")
}

/// Parses a number of bytes, with or without a unit: `4096`, `50MB`, `64 MiB`, `1.5Gi`.
///
/// # Errors
/// Any other text, or a size that is too large for `T`.
#[cfg(feature = "sizes")]
pub fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, &'static str> {
    let text = clean(text);
    // `bytesize` drops the fraction of `1.5` or `1.500`, which lack their unit, and saturates on
    // overflow.
    let has_unit = text
        .trim_end_matches(['b', 'B'])
        .ends_with(char::is_alphabetic);
    let size = text
        .parse::<bytesize::ByteSize>()
        .ok()
        .map(|size| size.as_u64());
    size.filter(|&size| size < u64::MAX && (has_unit || !text.contains('.')))
        .and_then(|size| size.try_into().ok())
        .ok_or(
            "a size below 16EiB: whole bytes, or a number with KB, MB, GB, TB, KiB, MiB, GiB or \
             TiB, like `1.5GiB`",
        )
}

/// Parses a path. A leading `~` or `$HOME` is the home directory.
///
/// # Errors
/// The path is blank or in curly quotes, or begins with a home directory that is not known.
pub fn path(text: &str) -> Result<PathBuf, &'static str> {
    let cleaned = value(text)?;
    let (first, rest) = cleaned.split_once('/').unwrap_or((cleaned, ""));
    if matches!(first, "~" | "$HOME" | "${HOME}") {
        let home = std::env::home_dir().ok_or("a full path: the home directory is not known")?;
        return Ok(home.join(rest.trim_start_matches('/')));
    }
    match cleaned.chars().next() {
        None => Err("a path"),
        Some('~') => Err("a full path: `~user` is not expanded"),
        Some(_) => Ok(cleaned.into()),
    }
}

/// Decodes a file that a user has saved. Without a byte order mark, it is UTF-8.
///
/// # Errors
/// The file is binary, or has another encoding.
pub fn text_file(content: &[u8]) -> Result<Cow<'_, str>, &'static str> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(content);
    // UTF-32, and UTF-16 without a byte order mark, decode to text with NUL characters.
    if is_malformed || text.contains('\0') {
        return Err("text in UTF-8, or in UTF-16 with a byte order mark");
    }
    Ok(text)
}

/// Checks that a JSON body has no byte order mark, which a JSON parser would report only as a
/// syntax error.
///
/// # Errors
/// The body has a byte order mark.
pub fn check_json_encoding(body: &[u8]) -> Result<(), &'static str> {
    match encoding_rs::Encoding::for_bom(body) {
        Some(_) => Err("JSON in UTF-8 without a byte order mark"),
        None => Ok(()),
    }
}

/// Returns the token in the value of an `Authorization` header with the scheme `Bearer`.
#[must_use]
pub fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = clean(header).split_once(is_blank)?;
    if scheme.eq_ignore_ascii_case("bearer") {
        Some(clean(token))
    } else {
        None
    }
}

fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    if start.eq_ignore_ascii_case(prefix) {
        Some(rest)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_may_have_a_unit() {
        for (text, size) in [
            ("0", 0_u64),
            (" 50MB ", 50_000_000),
            ("64 mib", 64 << 20),
            ("1Gi", 1 << 30),
            ("1.5Gi", 3 << 29),
            ("'1.1 GB'", 1_100_000_000),
            (".5Ti", 1 << 39),
            ("18446744073709551614", u64::MAX - 1),
        ] {
            assert_eq!(bytes(text), Ok(size));
        }
        for text in [
            "",
            "MB",
            "-1",
            "1.5",
            "1.000",
            "1.5 B",
            "129e6",
            "18446744073709551616",
            "1.2.3G",
            "1e99",
            "1,5GB",
            "5Mbit",
            "99999999999GB",
        ] {
            bytes::<u64>(text).unwrap_err();
        }
    }

    #[test]
    fn a_list_has_commas_and_no_brackets() {
        for typed in [
            "east, west,",
            "'east,west'",
            r#""east","west""#,
            "east\r\nwest\r\n",
        ] {
            assert_eq!(list(typed).unwrap(), ["east", "west"], "{typed}");
        }
        assert_eq!(list("US East").unwrap(), ["US East"]);
        assert_eq!(words("[::1]:1 [::2]:2").unwrap(), ["[::1]:1", "[::2]:2"]);
        for typed in [
            "[east, west]",
            r#"["east","west"]"#,
            "'{east,west}'",
            "[east west]",
            "[]",
        ] {
            assert!(list(typed).unwrap_err().contains("brackets"), "{typed}");
            assert!(words(typed).unwrap_err().contains("brackets"), "{typed}");
        }
    }

    #[test]
    fn only_what_surrounds_a_value_is_removed() {
        for typed in [
            "a b",
            " a b\r\n",
            "\u{feff}a b\u{a0}",
            "\t'a b'",
            "\" a b \"\r",
            "'\"a b\"'",
        ] {
            assert_eq!(value(typed), Ok("a b"), "{typed:?}");
        }
        for typed in ["“a b”", " ‘a b’\r", "'“a b”'"] {
            assert!(value(typed).unwrap_err().contains("curly"), "{typed:?}");
            assert!(path(typed).unwrap_err().contains("curly"), "{typed:?}");
            // The corrected name matches what is stored, with or without the quotes.
            assert_eq!(canonical_name(typed), "a b");
        }
        for kept in [
            "\"",
            "it's",
            "\"a\",\"b\"",
            "'a\"",
            "“a",
            "l’est",
            "“a” or “b”",
        ] {
            assert_eq!(value(kept), Ok(kept));
        }
    }

    #[test]
    fn a_name_has_no_comment() {
        for typed in [
            "east # rack 1",
            "east\t#rack",
            "\"east\" # 1",
            " # rack",
            "east ; rack",
        ] {
            assert!(name(typed).unwrap_err().contains("comment"), "{typed}");
        }
        for kept in ["east#1", "US East", "#1", "a;b"] {
            assert_eq!(name(kept), Ok(kept));
        }
    }

    #[test]
    fn what_a_terminal_would_obey_or_hide_is_escaped() {
        let shown = escaped("é \x1b[2J\r\n\u{9b}\u{202e}\u{a0}");
        assert_eq!(shown, r"é \u{1b}[2J\r\n\u{9b}\u{202e}\u{a0}");
        assert_eq!(escaped(&shown), shown);
    }

    #[test]
    fn durations_have_units_and_ambiguous_ones_are_refused() {
        for (typed, expected) in [
            ("250", 250),
            ("250ms", 250),
            ("1.5s", 1_500),
            ("5 S\r", 5_000),
            ("1h30m", 5_400_000),
            ("1h, 30m", 5_400_000),
            ("PT2M", 120_000),
            ("1d", 86_400_000),
            ("'1 week'", 604_800_000),
        ] {
            assert_eq!(
                millis(typed),
                Ok(Duration::from_millis(expected)),
                "{typed:?}"
            );
        }
        for typed in ["", "-5s", "1.5", "1,500ms", "1mo", "soon"] {
            assert!(millis(typed).is_err(), "{typed}");
        }
        assert!(duration("10").is_err());
    }

    #[test]
    fn a_url_is_an_address() {
        for typed in [
            "localhost:80",
            " LOCALHOST:80/",
            "HTTPS://LocalHost:80/ui/",
            "tcp://localhost:80",
        ] {
            assert_eq!(address(typed), "localhost:80");
        }
        assert_eq!(address("http://[::1]:80/"), "[::1]:80");
        assert_eq!(address("a:1/,b:2"), "a:1/,b:2");
    }

    #[test]
    fn a_file_has_the_same_text_in_every_supported_encoding() {
        let text = "Müller 🦀\r\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
        assert_eq!(text_file(text.as_bytes()).unwrap(), text);
        assert_eq!(check_json_encoding(text.as_bytes()), Ok(()));
        for saved in [
            marked.clone().into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(text_file(&saved).unwrap(), text);
            check_json_encoding(&saved).unwrap_err();
        }
    }

    #[test]
    fn a_file_in_another_encoding_is_refused() {
        for (encoding, saved) in [
            ("Latin-1", &b"M\xfcller"[..]),
            ("Latin-1 after a UTF-8 mark", b"\xef\xbb\xbfM\xfcller"),
            ("UTF-16 without a mark", b"a\0b\0"),
            ("truncated UTF-16", b"\xff\xfea\0b"),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0"),
        ] {
            assert!(text_file(saved).is_err(), "{encoding}");
        }
    }

    #[test]
    fn the_bearer_scheme_has_any_case() {
        for header in ["Bearer t", "bearer t", "BEARER \t t "] {
            assert_eq!(bearer(header), Some("t"));
        }
        assert_eq!(bearer("Basic t"), None);
    }
}
