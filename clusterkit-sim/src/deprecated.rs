//! Names of release f3c2f78 that were replaced. They stay for the applications that use them.
//! The manual's page "Upgrades" lists the replacements.

use crate::full::SimClient;
use crate::outcome::SeedOutcome;
use crate::run::SeedReport;

#[doc(hidden)]
#[deprecated(note = "use `SimClient`")]
pub type Client = SimClient;

#[doc(hidden)]
#[deprecated(note = "use `SeedOutcome`")]
pub type Outcome = SeedOutcome;

#[doc(hidden)]
#[deprecated(note = "use `SeedReport`")]
pub type Report = SeedReport;
