//! Makes the lease holder and the leader use the [`LeaseTerms`] of the log, and changes those terms
//! to the leader's own timing. [`crate::lease`] says why that is safe.

use super::{Member, Time};
use crate::command::Command;
use crate::lease::{LeaseTerms, LeaseTiming};
use crate::planted;
use crate::time::Instant;

impl Member {
    /// Returns the terms that are in force.
    fn terms(&self) -> LeaseTerms {
        let own = LeaseTerms::from(self.settings.timing);
        planted!(LeaseLengthIsLocal => return own);
        if let Some(agreed) = self.state.lease_terms() {
            return agreed;
        }
        // The log of an early release has no terms, and a process of that release may still hold a
        // lease of any profile.
        let longest = if self.state.cluster().is_some() {
            LeaseTiming::WAN
        } else {
            LeaseTiming::LAN
        };
        LeaseTerms {
            heartbeat: LeaseTiming::LAN.heartbeat,
            lease: own
                .usable()
                .min(LeaseTerms::from(LeaseTiming::LAN).usable()),
            wait: longest.wait(),
        }
    }

    /// Applies the terms of a new state.
    pub(super) fn follow_terms(&mut self, now: Instant) {
        let terms = self.terms();
        self.lease.set_length(terms.usable());
        self.coordinator.leases().set_agreed_wait(terms.wait);
        if !terms.heartbeat.is_zero() {
            self.reporting.pace.interval = terms.heartbeat.min(self.settings.timing.heartbeat);
        }
        let index = self.state.lease_shortened_at();
        if self
            .leading
            .shortened
            .is_none_or(|(known, _)| known != index)
        {
            self.leading.shortened = Some((index, now));
        }
    }

    /// Returns the command that moves the lease terms towards the timing of this leader, if a
    /// change is due.
    pub(super) fn change_terms(&self, time: Time) -> Option<Command> {
        let agreed = self.state.lease_terms();
        let wait = self.terms().wait;
        let mut terms = LeaseTerms::from(self.settings.timing);
        let (_, known_since) = self.leading.shortened?;
        let are_longer_ones_over = agreed.is_some_and(|agreed| agreed.lease <= terms.lease)
            && time.now >= known_since + wait;
        if !are_longer_ones_over {
            terms.wait = terms.wait.max(wait);
        }
        let at = time.wall;
        if agreed != Some(terms) {
            Some(Command::SetLeaseTerms { terms, at })
        } else {
            None
        }
    }
}
