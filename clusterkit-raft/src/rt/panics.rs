//! Returns the message of a caught panic.
//!
//! This crate catches panics in three places: in the database file, while it applies a command, and in work
//! that runs on an [`Execution`](crate::Execution).

use std::any::Any;

/// Returns the message of a caught panic.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("unknown panic").to_string()
}
