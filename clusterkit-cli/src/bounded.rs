//! Reads input up to a limit, so that a wrong file or an endless pipe cannot fill the memory.

use std::io::{self, Read};

/// Reads all of `input`, unless it has more than `max_bytes`.
pub(crate) fn read(input: impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    input.take(max_bytes as u64 + 1).read_to_end(&mut content)?;
    if content.len() > max_bytes {
        let text = format!("it is too large, must have at most {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(content)
}
