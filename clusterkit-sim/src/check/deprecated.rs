//! A name of release f3c2f78 that was replaced. The others are in the crate's `deprecated.rs`.

use super::history::ClientCall;

#[doc(hidden)]
#[deprecated(note = "use `ClientCall`")]
pub type Call = ClientCall;
