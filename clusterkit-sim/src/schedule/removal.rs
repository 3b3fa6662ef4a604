//! Decides from the fault schedule whether a node was wrongly marked down.
//!
//! Both levels call this when the log marks a node down. Before that they check facts that are not
//! in the schedule, such as how long a process has been a member.

use std::time::Duration;

use clusterkit_core::lease::LeaseTiming;

use super::{Fault, FaultSchedule, LOG, ScheduledFault, Side};

/// A multiple of the time that a leader waits for a silent node. A fault that ended longer ago than
/// that has no effect any more.
const CALM: u32 = 3;

/// The rule that a leader breaks if it marks a node down although it was cut off itself.
pub const UNCONFIRMED: &str = "silence-counts-while-confirmed";

/// The number and the zone of a node.
pub(crate) type Place = (u32, u32);

impl Side {
    /// Returns true if `place` is on this side.
    #[doc(hidden)]
    pub fn holds(self, place: Place) -> bool {
        let (node, zone) = place;
        match self {
            Self::Node(number) => number == node,
            Self::Zone(number) => number == zone,
        }
    }
}

impl FaultSchedule {
    /// Returns how long a process must have been a member before its removal is checked.
    #[doc(hidden)]
    pub fn stable_for(timing: LeaseTiming) -> Duration {
        timing.wait() * CALM
    }

    /// Returns the rule that `leader` broke when it marked `node` down at `now`, or `None` if it
    /// was right. `others` are all nodes except the leader.
    #[doc(hidden)]
    pub fn false_removal(
        &self,
        leader: Place,
        node: Place,
        others: &[Place],
        timing: LeaseTiming,
        now: Duration,
    ) -> Option<&'static str> {
        let since = now.saturating_sub(Self::stable_for(timing));
        if !self.runs(node.0, since, now) || !self.runs(leader.0, since, now) {
            return None;
        }
        if self.reaches(leader, node, since, now) {
            return Some("reached-is-not-marked-down");
        }
        let ends = self.faults.iter().map(ScheduledFault::ends_at);
        let mut lately = ends.filter(|&end| end <= now && now < end + timing.lease);
        let was_alone =
            |end: Duration| self.is_alone(leader, others, end.saturating_sub(timing.lease), end);
        // A node that is still cut off is silent now, too.
        let is_back = !self.is_cut(leader, node, now, now);
        if is_back && lately.any(was_alone) {
            Some(UNCONFIRMED)
        } else {
            None
        }
    }

    /// Returns true if `node` was cut off from each of `others` for the whole time.
    #[doc(hidden)]
    pub fn is_alone(
        &self,
        node: Place,
        others: &[Place],
        since: Duration,
        until: Duration,
    ) -> bool {
        let is_cut = |&other: &Place| self.is_cut(node, other, since, until);
        !others.is_empty() && others.iter().all(is_cut)
    }

    /// Returns true if no fault hit the process of `node` in this time.
    #[doc(hidden)]
    pub fn runs(&self, node: u32, since: Duration, until: Duration) -> bool {
        let hits = |scheduled: &&ScheduledFault| match &scheduled.fault {
            Fault::Crash { node: hit, .. }
            | Fault::Restart { node: hit, .. }
            | Fault::Wipe { node: hit, .. }
            | Fault::TaskDies { node: hit, .. }
            | Fault::DeleteDirectory { node: hit, .. }
            | Fault::CopyDirectory { node: hit, .. }
            | Fault::SlowDisk { node: hit, .. }
            | Fault::FullDisk { node: hit, .. }
            | Fault::HungDisk { node: hit, .. }
            | Fault::Suspend { node: hit, .. }
            | Fault::RestoreDirectory { node: hit, .. }
            | Fault::Damage { node: hit, .. }
            | Fault::LoseWalEnd { node: hit, .. }
            | Fault::Pause { node: hit, .. }
            | Fault::UnhealthyReport { node: hit, .. }
            | Fault::Late { node: hit, .. }
            | Fault::RestartIntent { node: hit, .. } => *hit == node,
            Fault::CrashMany { nodes, .. }
            | Fault::StopMany { nodes, .. }
            | Fault::WrongVolume { nodes, .. }
            | Fault::Readdress { nodes, .. } => nodes.contains(&node),
            Fault::LoseStore { node: hit, all, .. }
            | Fault::OldStore { node: hit, all, .. }
            | Fault::ForeignStore { node: hit, all, .. } => *all || *hit == node,
            // This fault hits the current leader, which can be any node.
            Fault::Depose { .. } => true,
            // This fault also hits the nodes that connect to the listed nodes.
            Fault::Reset { .. } => true,
            _ => false,
        };
        let during = |scheduled: &ScheduledFault| {
            // These faults take effect at an unknown time, such as at a later disk operation.
            let comes_later = matches!(scheduled.fault, Fault::Crash { operation, .. }
                if operation > 0)
                || matches!(
                    scheduled.fault,
                    Fault::Reset { waits: true, .. } | Fault::TaskDies { .. }
                );
            scheduled.at <= until && (comes_later || scheduled.ends_at() >= since)
        };
        !self.faults.iter().filter(hits).any(during)
    }

    /// Returns true if all messages between `a` and `b` arrived without delay.
    #[doc(hidden)]
    pub fn reaches(&self, a: Place, b: Place, since: Duration, until: Duration) -> bool {
        let hits = |scheduled: &&ScheduledFault| match scheduled.fault {
            Fault::Loss { .. }
            | Fault::Delay { .. }
            | Fault::Latency { .. }
            | Fault::Reorder { .. }
            | Fault::Duplicate { .. } => true,
            Fault::SlowLink { node, .. } => [a.0, b.0].contains(&node),
            Fault::Cut { from, to, .. } => parts(from, to, a, b),
            _ => false,
        };
        let during =
            |scheduled: &ScheduledFault| scheduled.at <= until && scheduled.ends_at() >= since;
        !self.faults.iter().filter(hits).any(during)
    }

    /// Returns true if one cut separated `a` and `b` for the whole time, in at least one direction.
    fn is_cut(&self, a: Place, b: Place, since: Duration, until: Duration) -> bool {
        self.faults.iter().any(|scheduled| {
            let lasts = scheduled.at <= since && scheduled.ends_at() >= until;
            let (from, to) = match scheduled.fault {
                Fault::Cut { from, to, .. } => (from, to),
                Fault::Pause { node, .. } => return lasts && b == LOG && node == LOG.0,
                _ => return false,
            };
            // A node that returns at a new address is not affected by an earlier cut.
            let moves = |other: &ScheduledFault| {
                let moved = matches!(&other.fault, Fault::Readdress { nodes, .. }
                    if nodes.contains(&a.0) || nodes.contains(&b.0));
                moved && other.at >= scheduled.at && other.at <= until
            };
            lasts && parts(from, to, a, b) && !self.faults.iter().any(moves)
        })
    }
}

/// Returns true if a cut between `from` and `to` separates `a` and `b`.
fn parts(from: Side, to: Side, a: Place, b: Place) -> bool {
    from.holds(a) && to.holds(b) || from.holds(b) && to.holds(a)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_is_checked_against_the_connections_of_the_node() {
        let check = |faults: &str, millis: u64, expected: Option<&str>| {
            let faults: FaultSchedule = faults.parse().unwrap();
            let leader = (1, 0);
            let others = [(2, 0), (3, 0)];
            let now = Duration::from_millis(millis);
            let found = faults.false_removal(leader, others[0], &others, LeaseTiming::LAN, now);
            assert_eq!(found, expected, "{faults}at {now:?}");
        };
        let reached = Some("reached-is-not-marked-down");
        check("", 10_000, reached);
        check("8s pause node=2 lasts=1s", 10_000, None);
        check("2s pause node=2 lasts=1s", 10_000, reached);
        check(
            "2s crash node=2 unsynced=kept operation=9 lasts=1s",
            10_000,
            None,
        );
        check("8s loss permille=1 lasts=1s", 10_000, None);
        let one = "8s cut from=n1 to=n2 both=true lasts=2s\n";
        check(one, 10_000, None);
        check("8s cut from=n2 to=n3 both=true lasts=2s", 10_000, reached);
        let all = format!("{one}8s cut from=n3 to=n1 both=false lasts=2s\n");
        check(&all, 9_900, None);
        check(&all, 10_040, Some(UNCONFIRMED));
        check(&all, 11_040, None);
        // Node 3 has escaped the cut with its new address.
        let moved = format!("{all}9s readdress nodes=3 lasts=0.1s");
        check(&moved, 10_040, None);
    }
}
