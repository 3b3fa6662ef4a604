//! The limit on the work of the exact search, and the reasons why the search stops without a
//! result.

/// Reason why the exact search stopped. The caller falls back to the systematic layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stuck {
    /// The work budget ran out.
    Budget,
    /// An invariant did not hold: a bug in this module, never the fault of the input.
    Broken,
}

/// Number of steps taken, and the limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    pub(super) spent: u64,
    pub(super) limit: u64,
}

impl Budget {
    /// Takes `steps` from the budget.
    pub(super) fn spend(&mut self, steps: usize) -> Result<(), Stuck> {
        self.spent += steps as u64;
        if self.spent > self.limit {
            Err(Stuck::Budget)
        } else {
            Ok(())
        }
    }
}
