//! An independent reference: shares by plain fractions, optima by a textbook minimum-cost flow.
//!
//! Slow and small; it shares nothing with the library except the input types. `properties` compares
//! the results.

use std::collections::{BTreeMap, VecDeque};

use clusterkit_core::placement::{Availability, NO_NODE, PlacementInput, Rows};

/// A non-negative fraction in lowest terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fraction(pub(crate) i128, pub(crate) i128);

fn fraction(above: i128, below: i128) -> Fraction {
    let mut a = above.abs().max(1);
    let mut b = below;
    while b != 0 {
        (a, b) = (b, a % b);
    }
    match above {
        0 => Fraction(0, 1),
        _ => Fraction(above / a, below / a),
    }
}

impl Fraction {
    fn plus(self, other: Self) -> Self {
        fraction(self.0 * other.1 + other.0 * self.1, self.1 * other.1)
    }
    fn minus(self, other: Self) -> Self {
        self.plus(Self(-other.0, other.1))
    }
    fn times(self, other: Self) -> Self {
        fraction(self.0 * other.0, self.1 * other.1)
    }
    fn over(self, other: Self) -> Self {
        fraction(self.0 * other.1, self.1 * other.0)
    }
    fn order(&self, other: &Self) -> std::cmp::Ordering {
        (self.0 * other.1).cmp(&(other.0 * self.1))
    }
    fn least(self, other: Self) -> Self {
        if self.order(&other).is_lt() {
            self
        } else {
            other
        }
    }
    fn most(self, other: Self) -> Self {
        if self.order(&other).is_lt() {
            other
        } else {
            self
        }
    }
    fn floor(self) -> i128 {
        self.0.div_euclid(self.1)
    }
    fn ceil(self) -> i128 {
        -(-self.0).div_euclid(self.1)
    }
}

fn whole(value: usize) -> Fraction {
    Fraction(i128::try_from(value).unwrap(), 1)
}

/// The bounds of an input, computed independently.
#[derive(Debug)]
pub(crate) struct Bounds {
    pub(crate) width: usize,
    pub(crate) zone: Vec<Option<usize>>,
    pub(crate) zone_range: Vec<(usize, usize)>,
    pub(crate) floor: Vec<i64>,
    pub(crate) ceil: Vec<i64>,
    pub(crate) primaries_floor: Vec<i64>,
    pub(crate) primaries_ceil: Vec<i64>,
    /// Whether no cap, zone bound or frozen row changes a share, so that primaries must fit.
    pub(crate) plain: bool,
}

/// Computes the bounds, with `max_per_zone` and `tolerance_permille` of the policy.
pub(crate) fn bounds(input: &PlacementInput) -> Bounds {
    let n = input.nodes.len();
    let eligible: Vec<usize> = (0..n)
        .filter(|&j| {
            let availability = input.nodes[j].availability;
            (availability == Availability::Eligible || availability == Availability::Absent)
                && input.nodes[j].weight > 0
        })
        .collect();
    let absent = |j: usize| input.nodes[j].availability == Availability::Absent;
    let there = |g: &Vec<usize>| g.iter().filter(|&&j| !absent(j)).count();
    let width = eligible.len().min(input.replication_factor as usize);
    let name = |j: usize| {
        if input.policy.ignore_zones {
            ""
        } else {
            &*input.nodes[j].zone
        }
    };
    let mut groups: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for &j in &eligible {
        groups.entry(name(j)).or_default().push(j);
    }
    let groups: Vec<Vec<usize>> = groups.into_values().collect();
    let mut zone = vec![None; n];
    for (z, group) in groups.iter().enumerate() {
        for &j in group {
            zone[j] = Some(z);
        }
    }
    let mut cap = 1;
    while cap < width && groups.iter().map(|g| there(g).min(cap)).sum::<usize>() < width {
        cap += 1;
    }
    let wanted = input
        .policy
        .max_per_zone
        .map_or(cap, |k| cap.max(k as usize));
    let range = |g: &Vec<usize>| match (groups.len(), wanted == cap) {
        (1, _) => (0, width),
        (_, true) => (there(g).min(cap - 1), g.len().min(cap)),
        (_, false) => (0, g.len().min(wanted).min(width)),
    };
    let zone_range: Vec<(usize, usize)> = groups.iter().map(range).collect();
    let partitions = input.partition_count as usize;
    let free = (0..partitions).filter(|&p| !input.is_frozen(p)).count();
    let mut fixed = vec![0usize; n];
    for p in (0..partitions).filter(|&p| input.is_frozen(p)) {
        for j in distinct(input, p) {
            fixed[j] += 1;
        }
    }
    // An absent node holds at most the copies that it has.
    let mut most = vec![free; n];
    for j in (0..n).filter(|&j| absent(j)) {
        let held = (0..partitions).filter(|&p| !input.is_frozen(p));
        most[j] = held.filter(|&p| distinct(input, p).contains(&j)).count();
    }
    let weight = |j: usize| whole(input.nodes[j].weight as usize);
    let share = |j: usize, level: Fraction| {
        let risen = weight(j).times(level).minus(whole(fixed[j]));
        risen.most(whole(0)).least(whole(most[j]))
    };
    let of_group =
        |g: &[usize], level: Fraction| g.iter().fold(whole(0), |sum, &j| sum.plus(share(j, level)));
    let turns = |g: &[usize]| -> Vec<Fraction> {
        g.iter()
            .flat_map(|&j| [whole(fixed[j]), whole(fixed[j] + most[j])].map(|v| v.over(weight(j))))
            .collect()
    };
    let own = |g: &[usize], bound: usize| reach(turns(g), whole(bound * free), &|l| of_group(g, l));
    let clamped = |z: usize, level: Fraction| {
        let (least, most) = zone_range[z];
        of_group(&groups[z], level)
            .most(whole(least * free))
            .least(whole(most * free))
    };
    let mut all = vec![];
    for (z, group) in groups.iter().enumerate() {
        all.extend(turns(group));
        all.push(own(group, zone_range[z].0));
        all.push(own(group, zone_range[z].1));
    }
    let total =
        |level: Fraction| (0..groups.len()).fold(whole(0), |sum, z| sum.plus(clamped(z, level)));
    let level = reach(all, whole(width * free), &total);
    let mut result = Bounds {
        width,
        zone,
        zone_range: zone_range.clone(),
        floor: vec![0; n],
        ceil: vec![0; n],
        primaries_floor: vec![0; n],
        primaries_ceil: vec![0; n],
        plain: input.frozen.is_empty()
            && input
                .nodes
                .iter()
                .all(|node| node.may_be_primary && node.reluctance == 0),
    };
    let tolerance = i128::from(input.policy.tolerance_permille);
    let weights = eligible
        .iter()
        .fold(whole(0), |sum, &j| sum.plus(weight(j)));
    for (z, group) in groups.iter().enumerate() {
        let held = of_group(group, level);
        let level = if held.order(&whole(zone_range[z].0 * free)).is_lt() {
            own(group, zone_range[z].0)
        } else if held.order(&whole(zone_range[z].1 * free)).is_gt() {
            own(group, zone_range[z].1)
        } else {
            level
        };
        for &j in group {
            let x = share(j, level);
            let fair = whole(partitions * width).times(weight(j)).over(weights);
            result.plain &= x == fair;
            let lower = x.times(fraction(1_000 - tolerance, 1_000));
            let upper = x.times(fraction(1_000 + tolerance, 1_000));
            result.floor[j] = i64::try_from(lower.floor()).unwrap();
            result.ceil[j] = i64::try_from(upper.ceil())
                .unwrap()
                .min(i64::try_from(most[j]).unwrap());
        }
    }
    let able: Vec<usize> = eligible
        .into_iter()
        .filter(|&j| input.nodes[j].may_be_primary)
        .collect();
    let willing = |j: usize| weight(j).over(whole(1 << input.nodes[j].reluctance.min(3)));
    let weights = able.iter().fold(whole(0), |sum, &j| sum.plus(willing(j)));
    for j in able {
        let x = whole(partitions).times(willing(j)).over(weights);
        result.primaries_floor[j] = i64::try_from(x.floor()).unwrap();
        result.primaries_ceil[j] = i64::try_from(x.ceil()).unwrap();
    }
    result
}

/// Returns the smallest level at which `held` reaches `wanted`. `held` is an increasing function,
/// and is linear between the breakpoints `turns`.
fn reach(
    mut turns: Vec<Fraction>,
    wanted: Fraction,
    held: &dyn Fn(Fraction) -> Fraction,
) -> Fraction {
    turns.push(whole(0));
    turns.sort_by(Fraction::order);
    let mut before = turns[0];
    for at in turns {
        let low = held(before);
        let high = held(at);
        if !high.order(&wanted).is_lt() {
            if high == low || high == wanted && at == before {
                return at;
            }
            let part = wanted.minus(low).over(high.minus(low));
            return before.plus(at.minus(before).times(part));
        }
        before = at;
    }
    before
}

/// Returns the distinct eligible members of the current row.
pub(crate) fn distinct(input: &PlacementInput, partition: usize) -> Vec<usize> {
    let mut members = vec![];
    for node in input.current.members(partition).map(usize::from) {
        let eligible = input
            .nodes
            .get(node)
            .is_some_and(|record| record.is_eligible());
        if eligible && !members.contains(&node) {
            members.push(node);
        }
    }
    members
}

/// A textbook minimum-cost flow: successive shortest paths by queue-based relaxation.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    arcs: Vec<(usize, i64, i64)>,
    out: Vec<Vec<usize>>,
}

impl Flow {
    pub(crate) fn arc(&mut self, from: usize, to: usize, capacity: i64, cost: i64) {
        self.out
            .resize(self.out.len().max(from + 1).max(to + 1), vec![]);
        self.out[from].push(self.arcs.len());
        self.arcs.push((to, capacity, cost));
        self.out[to].push(self.arcs.len());
        self.arcs.push((from, 0, -cost));
    }

    /// Sends as much as possible at the least cost and returns `(amount, cost)`.
    pub(crate) fn run(&mut self, source: usize, sink: usize) -> (i64, i64) {
        let mut amount = 0;
        let mut total = 0;
        loop {
            let mut distance = vec![i64::MAX; self.out.len()];
            let mut via = vec![usize::MAX; self.out.len()];
            let mut queued = vec![false; self.out.len()];
            let mut queue = VecDeque::from([source]);
            distance[source] = 0;
            while let Some(v) = queue.pop_front() {
                queued[v] = false;
                for &arc in &self.out[v] {
                    let (to, capacity, cost) = self.arcs[arc];
                    if capacity > 0 && distance[v] + cost < distance[to] {
                        distance[to] = distance[v] + cost;
                        via[to] = arc;
                        if !queued[to] {
                            queued[to] = true;
                            queue.push_back(to);
                        }
                    }
                }
            }
            if distance[sink] == i64::MAX {
                return (amount, total);
            }
            let mut at = sink;
            while at != source {
                let arc = via[at];
                self.arcs[arc].1 -= 1;
                self.arcs[arc ^ 1].1 += 1;
                at = self.arcs[arc ^ 1].0;
            }
            amount += 1;
            total += distance[sink];
        }
    }
}

/// A reward that makes the flow use the first `least` units of an arc whenever that is possible.
const MUST: i64 = 1 << 30;

fn ranged(flow: &mut Flow, from: usize, to: usize, least: i64, most: i64) {
    flow.arc(from, to, least, -MUST);
    flow.arc(from, to, most - least, 0);
}

/// Returns the fewest copies of any placement within the bounds, or `None` if there is no
/// placement.
pub(crate) fn fewest_moves(input: &PlacementInput, bounds: &Bounds) -> Option<i64> {
    let n = input.nodes.len();
    let zones = bounds.zone_range.len();
    let mut flow = Flow::default();
    let source = 0;
    let sink = 1;
    let first = 2 + n;
    let mut wanted = 0;
    let mut musts = 0;
    for p in (0..input.partition_count as usize).filter(|&p| !input.is_frozen(p)) {
        let row = first + p * (zones + 1);
        let width = i64::try_from(bounds.width).unwrap();
        flow.arc(source, row, width, 0);
        wanted += width;
        let held = distinct(input, p);
        for (z, &(least, most)) in bounds.zone_range.iter().enumerate() {
            let least = i64::try_from(least).unwrap();
            let most = i64::try_from(most).unwrap();
            ranged(&mut flow, row, row + 1 + z, least, most);
            musts += least;
        }
        for j in 0..n {
            let absent = input.nodes[j].availability == Availability::Absent;
            if let Some(z) = bounds.zone[j].filter(|_| !absent || held.contains(&j)) {
                flow.arc(row + 1 + z, 2 + j, 1, i64::from(!held.contains(&j)));
            }
        }
    }
    for j in (0..n).filter(|&j| bounds.zone[j].is_some()) {
        ranged(&mut flow, 2 + j, sink, bounds.floor[j], bounds.ceil[j]);
        musts += bounds.floor[j];
    }
    flow.arc(
        source,
        source + 2 + n + input.partition_count as usize * (zones + 1),
        0,
        0,
    );
    let (amount, cost) = flow.run(source, sink);
    let moves = cost + MUST * musts;
    if amount == wanted && (0..MUST).contains(&moves) {
        Some(moves)
    } else {
        None
    }
}

/// Returns the least `(violation, changes, fresh)` of primaries on the given rows.
pub(crate) fn best_primaries(
    input: &PlacementInput,
    bounds: &Bounds,
    rows: &Rows,
) -> (i64, i64, i64) {
    const CHANGE: i64 = 1 << 12;
    const BEYOND: i64 = 1 << 26;
    let n = input.nodes.len();
    let mut flow = Flow::default();
    let mut floors = 0;
    for p in 0..rows.len() {
        let current = input.current.row(p);
        let primary = current.first().copied().filter(|&j| j != NO_NODE);
        let pinned = primary.filter(|&j| {
            let record = input.nodes.get(usize::from(j));
            input.is_frozen(p) && record.is_some_and(|r| r.availability != Availability::Excluded)
        });
        let may_be_primary = |j: &u16| {
            let record = &input.nodes[usize::from(*j)];
            match pinned {
                Some(pinned) => pinned == *j && record.is_eligible(),
                None => record.may_be_primary && record.is_eligible(),
            }
        };
        flow.arc(0, 2 + n + p, 1, 0);
        let home = input.home.primary(p);
        let any = rows
            .members(p)
            .filter(may_be_primary)
            .any(|j| current.contains(&j));
        for j in rows.members(p).filter(may_be_primary) {
            let fresh = any && !current.contains(&j) && home != Some(j);
            let cost = if primary == Some(j) {
                0
            } else {
                CHANGE + i64::from(fresh)
            };
            flow.arc(2 + n + p, 2 + usize::from(j), 1, cost);
        }
    }
    for j in 0..n {
        let floor = bounds.primaries_floor[j];
        let ceil = bounds.primaries_ceil[j];
        flow.arc(2 + j, 1, floor, -BEYOND);
        flow.arc(2 + j, 1, ceil - floor, 0);
        flow.arc(2 + j, 1, i64::from(input.partition_count), BEYOND);
        floors += floor;
    }
    let (_, cost) = flow.run(0, 1);
    let cost = cost + BEYOND * floors;
    (cost / BEYOND, cost % BEYOND / CHANGE, cost % CHANGE)
}
