//! Checks that a placement is valid, balanced and minimal, without trusting the strategy.
//!
//! The checker shares no code with the solver. It derives its rules from the input alone:
//!
//! 1. Rows: every row has as many distinct eligible nodes as wanted and possible, zones are within
//!    their bounds, frozen rows are unchanged, and absent nodes are only in rows that they were in
//!    before (`rules`).
//! 2. Shares: the water levels of the certificate determine every node's share, and the shares must
//!    add up. A zone with its own level must be at the bound that forces it. Loads are the floor or
//!    the ceiling of the share (`shares`). The share of an absent node is at most the replicas that
//!    it has.
//! 3. Movement: for *any* prices `v` per node, every valid placement needs at least
//!    `sum over rows of (cheapest valid row at costs c - v)
//!    + sum over nodes of (v * floor if v >= 0, else v * ceil)` moves, where `c` is 0 for a member
//!    that is there already and 1 otherwise. The placement must reach that bound (`bounds`).
//! 4. Primaries: the same bound for the given rows, with the costs of
//!    [`PRIMARY_CHANGE_COST`](super::PRIMARY_CHANGE_COST) and the price of leaving the bounds.
//!
//! A row in which an absent node would get a new replica is not valid: it may not be chosen, and it
//! has no price. If the certificate counts absent nodes as present, so does the checker. It does
//! not check whether that was necessary.
//!
//! Time is linear in the placement, apart from sorting the nodes once.

mod bounds;
mod error;
mod rules;
mod shares;

use super::input::PlacementInput;
use super::outcome::Placement;

pub use error::VerifyError;

/// Result of a successful check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The moves that the placement needs; no placement within the bounds needs fewer.
    pub moves: u32,
    /// The primaries that change; with fewer changes the balance would be worse on these rows.
    pub primary_changes: u32,
    /// The primaries above or below the nodes' shares: the fewest possible on these rows.
    pub primary_violation: u32,
}

/// Checks that `placement` is valid and balanced for `input`, and that its certificate proves the
/// fewest moves and, on its rows, the fewest primary changes. With [`PlacementInput::preferred`],
/// primaries are not balanced by their number, and nothing is proven about them. If all primaries
/// are the same as in [`PlacementInput::home`], they must be balanced, but may take more changes
/// than the minimum.
///
/// # Errors
/// [`VerifyError`] naming the first rule that does not hold.
pub fn verify(input: &PlacementInput, placement: &Placement) -> Result<Verified, VerifyError> {
    input.validate().map_err(VerifyError::Input)?;
    let nodes = input.nodes.len();
    let certificate = placement
        .certificate
        .as_ref()
        .filter(|proof| proof.replica_prices.len() == nodes && proof.primary_prices.len() == nodes)
        .ok_or(VerifyError::NoCertificate { nodes })?;
    let awaiting = certificate.awaits.then(|| input.awaiting());
    let rules = rules::Rules::new(awaiting.as_ref().unwrap_or(input), certificate.per_zone)?;
    rules.check_rows(&placement.rows)?;
    let shares = shares::replica_shares(&rules, certificate)?;
    rules.check_loads(&placement.rows, &shares)?;
    let moves = bounds::check_moves(
        &rules,
        &placement.rows,
        &shares,
        &certificate.replica_prices,
    )?;
    let leads = shares::lead_shares(&rules);
    let (primary_changes, primary_violation) = if input.preferred.is_empty() {
        bounds::check_primaries(&rules, &placement.rows, &leads, &certificate.primary_prices)?
    } else {
        (super::changes(input, &placement.rows).1, 0)
    };
    same("moves", placement.moves, moves)?;
    same(
        "primary changes",
        placement.primary_changes,
        primary_changes,
    )?;
    Ok(Verified {
        moves,
        primary_changes,
        primary_violation,
    })
}

fn same(what: &'static str, claimed: u32, counted: u32) -> Result<(), VerifyError> {
    if claimed == counted {
        Ok(())
    } else {
        Err(VerifyError::Count {
            what,
            claimed,
            counted,
        })
    }
}
