//! Lower bounds from prices: the least that any valid placement must cost.
//!
//! At given prices the rows are independent of each other. The cheapest valid row is found
//! greedily: first the members that the lower bounds of the zones demand, then the cheapest others
//! within the upper bounds. That is exact, because these bounds form a laminar family.

use alloc::vec;
use alloc::vec::Vec;

use super::VerifyError;
use super::rules::{Range, Rules};
use crate::placement::outcome::{PRIMARY_CHANGE_COST, PRIMARY_VIOLATION_COST};
use crate::placement::rows::Rows;

/// Checks that no valid placement within the shares needs fewer copies, and returns how many this
/// one needs.
pub(super) fn check_moves(
    rules: &Rules<'_>,
    rows: &Rows,
    shares: &[Range],
    prices: &[i32],
) -> Result<u32, VerifyError> {
    let current = &rules.input.current;
    let mut market = Market::new(rules, prices);
    let mut moves = 0;
    let mut bound = 0;
    for partition in 0..rows.len() {
        if !rules.input.is_frozen(partition) {
            let added = rows
                .members(partition)
                .filter(|&node| !current.contains(partition, node));
            moves += i128::try_from(added.count()).unwrap_or(i128::MAX);
            bound += i128::from(market.cheapest_row(current.row(partition)));
        }
    }
    for (at, &(floor, ceil)) in shares.iter().enumerate() {
        if rules.zone[at].is_some() {
            let price = i128::from(prices[at]);
            bound += price * i128::from(if price >= 0 { floor } else { ceil });
        }
    }
    if bound == moves {
        Ok(u32::try_from(moves).unwrap_or(u32::MAX))
    } else {
        Err(VerifyError::NotMinimal {
            what: "moves",
            cost: moves,
            bound,
        })
    }
}

/// An eligible node with its price and zone.
#[derive(Clone, Copy)]
struct Offer {
    node: usize,
    zone: usize,
    /// The cost of a new replica there. A replica that exists already costs one less.
    cost: i64,
}

/// Finds cheapest rows at fixed prices.
struct Market<'a> {
    rules: &'a Rules<'a>,
    prices: &'a [i32],
    /// The best offers of every zone, cheapest first: as many as a row can need.
    best: Vec<Vec<Offer>>,
    /// The best offers of all zones together.
    all: Vec<Offer>,
    any_least: bool,
    held: Vec<Offer>,
    /// The row for which a node was last marked as held or taken.
    mark: Vec<u32>,
    row: u32,
    count: Vec<u32>,
}

impl<'a> Market<'a> {
    fn new(rules: &'a Rules<'a>, prices: &'a [i32]) -> Self {
        let current = &rules.input.current;
        let longest = current.iter().map(<[u16]>::len).max().unwrap_or(0);
        let mut best: Vec<Vec<Offer>> = vec![Vec::new(); rules.zone_range.len()];
        for (node, zone) in rules.zone.iter().enumerate() {
            if let &Some(zone) = zone
                && !rules.input.nodes[node].is_absent()
            {
                let cost = 1 - i64::from(prices[node]);
                best[zone].push(Offer { node, zone, cost });
            }
        }
        for (zone, &(_, most)) in best.iter_mut().zip(&rules.zone_range) {
            zone.sort_unstable_by_key(|offer| (offer.cost, offer.node));
            zone.truncate(most as usize + longest);
        }
        let mut all: Vec<Offer> = best.iter().flatten().copied().collect();
        all.sort_unstable_by_key(|offer| (offer.cost, offer.node));
        Self {
            rules,
            prices,
            all,
            any_least: rules.zone_range.iter().any(|&(least, _)| least > 0),
            held: Vec::new(),
            mark: vec![0; rules.zone.len()],
            row: 0,
            count: vec![0; best.len()],
            best,
        }
    }

    /// Returns the cost of the cheapest valid row of a partition held by `current`.
    fn cheapest_row(&mut self, current: &[u16]) -> i64 {
        self.row += 1;
        self.held.clear();
        for &node in current {
            let at = usize::from(node);
            if let Some(&Some(zone)) = self.rules.zone.get(at)
                && self.mark[at] != self.row
            {
                self.mark[at] = self.row;
                let cost = -i64::from(self.prices[at]);
                self.held.push(Offer {
                    node: at,
                    zone,
                    cost,
                });
            }
        }
        self.held.sort_unstable_by_key(|offer| offer.cost);
        let mut total = 0;
        let mut left = self.rules.width;
        self.count.fill(0);
        if self.any_least {
            for zone in 0..self.best.len() {
                for _ in 0..self.rules.zone_range[zone].0 {
                    total += self.take(Some(zone)).unwrap_or(0);
                    left -= 1;
                }
            }
        }
        for _ in 0..left {
            total += self.take(None).unwrap_or(0);
        }
        total
    }

    /// Takes the cheapest offer left: of one zone, or of all zones that have room.
    fn take(&mut self, zone: Option<usize>) -> Option<i64> {
        let has_room = |offer: &Offer| match zone {
            Some(zone) => offer.zone == zone,
            None => self.count[offer.zone] < self.rules.zone_range[offer.zone].1,
        };
        let held = self.held.iter().position(has_room);
        let fresh = match zone {
            Some(zone) => &self.best[zone],
            None => &self.all,
        };
        let fresh = fresh
            .iter()
            .find(|offer| self.mark[offer.node] != self.row && has_room(offer))
            .copied();
        let offer = match (held.map(|at| self.held[at]), fresh) {
            (Some(held), Some(fresh)) if held.cost > fresh.cost => fresh,
            (Some(held), _) => held,
            (None, fresh) => fresh?,
        };
        match held.filter(|&at| self.held[at].node == offer.node) {
            Some(at) => {
                self.held.remove(at);
            }
            None => self.mark[offer.node] = self.row,
        }
        self.count[offer.zone] += 1;
        Some(offer.cost)
    }
}

/// Checks that the primaries cannot be better on these rows. Returns how many of them change, and
/// how many are above or below the shares.
pub(super) fn check_primaries(
    rules: &Rules<'_>,
    rows: &Rows,
    shares: &[Range],
    prices: &[i64],
) -> Result<(u32, u32), VerifyError> {
    let mut led = vec![0u32; shares.len()];
    let mut able = Vec::new();
    let mut changes = 0;
    let mut cost = 0i128;
    let mut bound = 0i128;
    for partition in 0..rows.len() {
        let primary = rows.primary(partition);
        let changed = primary.is_some() && primary != rules.input.current.primary(partition);
        changes += u32::from(changed);
        let mut cheapest: Option<i128> = None;
        candidates(rules, rows, partition, &mut able);
        for &(node, price) in &able {
            let at = usize::from(node);
            if Some(node) == primary {
                cost += i128::from(price);
                led[at] += 1;
            }
            let net = i128::from(price) - i128::from(prices[at]);
            cheapest = Some(cheapest.map_or(net, |best| best.min(net)));
        }
        bound += cheapest.unwrap_or(0);
    }
    let mut violation = 0;
    for (at, &(floor, ceil)) in shares.iter().enumerate() {
        let beyond = |count: u32| floor.saturating_sub(count) + count.saturating_sub(ceil);
        let value = |count: u32| {
            i128::from(prices[at]) * i128::from(count)
                + i128::from(PRIMARY_VIOLATION_COST) * i128::from(beyond(count))
        };
        violation += beyond(led[at]);
        let turns = [0, floor, ceil, rules.input.partition_count];
        bound += turns.map(value).into_iter().min().unwrap_or(0);
    }
    let imbalance = i128::from(PRIMARY_VIOLATION_COST) * i128::from(violation);
    cost += imbalance;
    // Giving a restarted node its own primaries back may take more changes than giving it arbitrary
    // ones. All changes together cost less than one violation, so the bound still proves the
    // balance.
    let input = rules.input;
    let is_home = !input.home.is_empty()
        && (0..rows.len()).all(|partition| {
            input.is_frozen(partition) || rows.primary(partition) == input.home.primary(partition)
        });
    if bound == cost || (is_home && imbalance <= bound) {
        Ok((changes, violation))
    } else {
        Err(VerifyError::NotMinimal {
            what: "primaries",
            cost,
            bound,
        })
    }
}

/// Lists the nodes that could be primary of a row, with their costs.
fn candidates(rules: &Rules<'_>, rows: &Rows, partition: usize, found: &mut Vec<(u16, i64)>) {
    let input = rules.input;
    found.clear();
    if let Some(pinned) = rules.pinned_primary(partition) {
        if rules.zone[usize::from(pinned)].is_some() {
            found.push((pinned, 0));
        }
        return;
    }
    let row = rows.row(partition);
    let holds = |node: u16| input.current.contains(partition, node);
    let data_at_hand = rules.possible_primaries(row).any(holds);
    let present = input.current.primary(partition);
    let home = input.home.primary(partition);
    found.extend(rules.possible_primaries(row).map(|node| {
        let late = data_at_hand && !holds(node) && home != Some(node);
        let cost = if present == Some(node) {
            0
        } else {
            PRIMARY_CHANGE_COST + i64::from(late)
        };
        (node, cost)
    }));
}
