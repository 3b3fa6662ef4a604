//! Names of release f3c2f78 that were replaced. They stay for the applications that use them.
//! The manual's page "Upgrades" lists the replacements.

use crate::target::TargetRole;

#[doc(hidden)]
#[deprecated(note = "use `TargetRole`")]
pub type Role = TargetRole;
