//! [`ConfigError`]: the error for every setting, identifier and text that is out of bounds.

use alloc::string::{String, ToString};
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::text::escaped;

/// An invalid setting: the field, the given value and the allowed values.
///
/// Its `Debug` text is the message, because a `main` that returns the error prints that.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigError {
    /// The name of the field.
    pub field: String,
    /// The given value, shortened to 80 characters.
    pub value: String,
    /// A description of the allowed values.
    pub limit: String,
}

impl ConfigError {
    /// Creates the error for a `field` that has `value` and must be `limit`.
    pub fn new(field: &str, value: impl fmt::Display, limit: impl fmt::Display) -> Self {
        Self::of_texts(field, value.to_string(), limit.to_string())
    }

    fn of_texts(field: &str, mut value: String, limit: String) -> Self {
        if let Some((cut, _)) = value.char_indices().nth(80) {
            value.truncate(cut);
            value.push_str("...");
        }
        Self {
            field: field.to_string(),
            value,
            limit,
        }
    }
}

impl fmt::Debug for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            field,
            value,
            limit,
        } = self;
        let (field, value, limit) = (escaped(field), escaped(value), escaped(limit));
        match value.is_empty() {
            true => write!(f, "{field} is empty, must be {limit}"),
            false => write!(f, "{field} is `{value}`, must be {limit}"),
        }
    }
}

impl core::error::Error for ConfigError {}
