//! Waits for virus scanners and indexers, which on Windows keep a new file from being renamed or
//! removed.

use std::io;
use std::time::Duration;

/// The number of retries and the delay between them. Together, they give a scanner 5 s.
const RETRIES: u32 = 100;
const BACKOFF: Duration = Duration::from_millis(50);

/// `ERROR_SHARING_VIOLATION` and `ERROR_LOCK_VIOLATION`.
const IN_USE: [i32; 2] = [32, 33];

/// Returns whether `error` may mean that a file is open.
pub(super) fn is_in_use(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
        || error
            .raw_os_error()
            .is_some_and(|code| IN_USE.contains(&code))
}

/// Repeats `change` while its file is in use.
pub(super) fn retry(
    mut change: impl FnMut() -> io::Result<()>,
    mut sleep: impl FnMut(Duration),
) -> io::Result<()> {
    for _ in 0..RETRIES {
        match change() {
            Err(error) if is_in_use(&error) => sleep(BACKOFF),
            result => return result,
        }
    }
    change()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_use_is_awaited_for_some_seconds() {
        let run = |failures: u32, error: fn() -> io::Error| {
            let mut errors = (0..failures).map(|_| error());
            let mut slept = Duration::ZERO;
            let result = retry(|| errors.next().map_or(Ok(()), Err), |time| slept += time);
            (result.is_ok(), slept.as_millis())
        };
        assert_eq!(run(40, || io::Error::from_raw_os_error(32)), (true, 2_000));
        assert_eq!(
            run(u32::MAX, || io::ErrorKind::PermissionDenied.into()),
            (false, 5_000)
        );
        assert_eq!(run(1, || io::ErrorKind::NotFound.into()), (false, 0));
    }
}
