//! Splits an inline request into words: a line as typed into `nc`, or as sent by a health check.
//! `protocol` reads the line.

use bytes::Bytes;

pub(super) fn split(line: &[u8]) -> Result<Vec<Bytes>, &'static str> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let (word, after) = first_word(rest).ok_or("unbalanced quotes in request")?;
        // A web page can make a browser post to this port. The lines of the body must not run as
        // commands.
        if words.is_empty() && matches!(&word.to_ascii_lowercase()[..], b"post" | b"host:") {
            return Err("this port does not serve HTTP");
        }
        words.push(word.into());
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Returns the first word of `input` without its quotes and escapes, and the input after it.
fn first_word(mut input: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut word = Vec::new();
    let mut quote = None;
    while let Some(&byte) = input.split_off_first() {
        match (quote, byte) {
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, _) if byte.is_ascii_whitespace() => break,
            (Some(b'"'), b'\\') => word.push(unescape(&mut input)?),
            (Some(b'\''), b'\\') if input.starts_with(b"'") => word.push(unescape(&mut input)?),
            (Some(quote), _) if byte == quote => {
                let ends_word = input.first().is_none_or(u8::is_ascii_whitespace);
                return ends_word.then_some((word, input));
            }
            _ => word.push(byte),
        }
    }
    if quote.is_none() {
        Some((word, input))
    } else {
        None
    }
}

/// Consumes what follows a backslash.
fn unescape(input: &mut &[u8]) -> Option<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    if let [b'x', high, low, rest @ ..] = *input
        && let (Some(high), Some(low)) = (digit(high), digit(low))
    {
        *input = rest;
        return u8::try_from(high * 16 + low).ok();
    }
    Some(match *input.split_off_first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'a' => 0x07,
        b'b' => 0x08,
        other => other,
    })
}
