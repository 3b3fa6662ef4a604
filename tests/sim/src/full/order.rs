//! The final check that the history of the clients is linearizable. [`linear`] has the search.

use clusterkit_sim::check::linear::{self, Linear};
use clusterkit_sim::check::{History, Outcome};
use clusterkit_sim::{Checker, SimClient, Violation};

/// The maximum number of states that the linearizability checker examines per key.
const LINEAR_STEPS: u64 = 100_000;

/// Checks that `history` is linearizable.
pub(super) fn check_order(client: &SimClient, history: &History) -> Result<(), Violation> {
    if let Linear::Undecided(keys) = linear::check(history, LINEAR_STEPS)? {
        for key in keys {
            let check = format_args!("linearizability of `{key}`");
            client.observer().undecided(check);
        }
    } else {
        Checker::Linearizable.ran_if(
            history
                .operations()
                .iter()
                .any(|operation| matches!(operation.outcome, Outcome::Done(_))),
        );
    }
    Ok(())
}
