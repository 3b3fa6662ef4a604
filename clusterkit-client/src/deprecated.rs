//! Names of release f3c2f78 that were replaced. They stay for the applications that use them;
//! `docs/guides/operations/upgrade.md` lists the replacements.

use crate::target::TargetRole;

#[doc(hidden)]
#[deprecated(note = "use `TargetRole`")]
pub type Role = TargetRole;
