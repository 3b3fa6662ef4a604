//! The bugs that the simulator must find, each with a limit of seeds.
//!
//! `clusterkit_core::planted` documents where each bug is planted. A limit is about ten times the
//! number of seeds that were needed when the row was written. A bug that is found later than that
//! shows that the simulator has become worse at finding it.

use clusterkit_sim::{FaultSchedule, Level};
use console::style;

use crate::cli::Cli;
use crate::clock::Stopwatch;
use crate::runner::Pool;

/// One bug of the table.
struct Row {
    name: &'static str,
    level: Level,
    /// Number of seeds within which the simulator must find the bug.
    limit: u64,
    /// A seed within the limit that has found the bug. It runs first, and saves a long search for as long as it still does.
    known_seed: Option<u64>,
    /// Effect of the bug, for humans.
    breaks: &'static str,
    /// Number of nodes and a fixed fault schedule, for bugs that random faults trigger too rarely.
    scene: Option<(u32, &'static str)>,
    is_on_etcd: bool,
    has_objects: bool,
}

impl Row {
    const fn with_known_seed(mut self, seed: u64) -> Self {
        assert!(seed <= self.limit);
        self.known_seed = Some(seed);
        self
    }
}

/// The leader decides to mark a crashed node down and is cut off before the decision is committed.
/// The cut ends when another leader is elected that has not marked any node down yet.
const CUT_OFF_WHILE_DECIDING: &str = "\
    3s crash node=5 unsynced=kept operation=0 lasts=4s\n\
    3.13s cut from=n1 to=n2 both=true lasts=0.3s\n\
    3.13s cut from=n1 to=n3 both=true lasts=0.3s\n\
    3.13s cut from=n1 to=n4 both=true lasts=0.3s\n\
    3.13s cut from=n1 to=n5 both=true lasts=0.3s\n";

/// A disk is lost during a rollout.
const WIPE_DURING_ROLLOUT: &str = "\
    2s mixed-builds\n\
    2s restart node=1 older=false lasts=0.1s\n\
    3s restart node=2 older=false lasts=0.1s\n\
    4s crash node=3 unsynced=kept operation=0 lasts=0.5s\n\
    5.5s wipe node=2 lasts=0.1s\n\
    5.5s delay extra=0.001s lasts=1s\n";

/// Two nodes are down for longer than any repair delay.
const TWO_STAY_DOWN: &str = "\
    2s crash node=4 unsynced=kept operation=0 lasts=20s\n\
    2s crash node=5 unsynced=kept operation=0 lasts=20s\n";

/// Two replicas crash with writes in flight, and the third loses its data. Raft would have no quorum.
const LAST_REPLICA_IS_LOST: &str = "\
    2s crash node=2 unsynced=lost operation=0 lasts=3s\n\
    2s crash node=3 unsynced=lost operation=0 lasts=3s\n\
    4.5s lose-store node=1 all=false lasts=0.5s\n";

const FLIPPED_BITS: &str = "2.5s damage node=2 pages=false lasts=0.2s";

/// Both followers are unreachable when the primary offers them a restored snapshot.
const RESET_DURING_RESTORE: &str = "2.17s reset nodes=2,3 waits=true lasts=0.4s";

const fn core(name: &'static str, limit: u64, breaks: &'static str) -> Row {
    let level = Level::Core;
    Row {
        name,
        level,
        limit,
        known_seed: None,
        breaks,
        scene: None,
        is_on_etcd: false,
        has_objects: false,
    }
}

const fn full(name: &'static str, limit: u64, breaks: &'static str) -> Row {
    Row {
        level: Level::Full,
        ..core(name, limit, breaks)
    }
}

const fn objects(name: &'static str, limit: u64, breaks: &'static str) -> Row {
    Row {
        has_objects: true,
        ..full(name, limit, breaks)
    }
}

const fn etcd(name: &'static str, limit: u64, breaks: &'static str) -> Row {
    Row {
        is_on_etcd: true,
        ..full(name, limit, breaks)
    }
}

const TABLE: &[Row] = &[
    core(
        "promote-out-of-sync",
        100,
        "a primary lacks acknowledged writes",
    ),
    core(
        "switch-before-synced",
        20,
        "a member lacks acknowledged writes",
    ),
    core(
        "forget-plan",
        500,
        "a new leader does not continue the current plan",
    ),
    core("reuse-raft-id", 50, "two disks share one internal id"),
    core(
        "accept-late-answer",
        500,
        "a response to an earlier stage is accepted",
    )
    .with_known_seed(136),
    core(
        "never-revert",
        200,
        "a move to a dead target is never cancelled",
    ),
    core(
        "revert-raises-epoch",
        100,
        "a cancelled move ends the work of the primary",
    ),
    core(
        "release-before-switch",
        20,
        "a member is told too early to delete its replica",
    ),
    core("skip-event-on-resume", 20, "a node misses an event"),
    core(
        "forget-dropped-stages",
        100,
        "a stage waits for a node that never heard of it",
    ),
    core(
        "plan-on-any-epoch",
        50,
        "a plan made for another topology is accepted",
    ),
    Row {
        scene: Some((5, TWO_STAY_DOWN)),
        ..core(
            "copy-while-protected",
            50,
            "transfers start while too many nodes are down",
        )
    },
    Row {
        scene: Some((5, TWO_STAY_DOWN)),
        ..core(
            "max-down-off-by-one",
            50,
            "transfers start while one node too many is down",
        )
    },
    core(
        "ignore-pause",
        500,
        "work starts that the operator has paused",
    )
    .with_known_seed(132),
    core(
        "epoch-stands-still",
        20,
        "the topology changes without a new epoch",
    ),
    core(
        "apply-depends-on-process",
        100,
        "nodes compute different states from the same log",
    ),
    core(
        "rejoin-is-current",
        50,
        "a replica that lacks writes is treated as in sync",
    ),
    core(
        "failover-keeps-epoch",
        20,
        "a partition has two primaries in one epoch",
    ),
    core(
        "mark-down-the-heard",
        20,
        "a node that sent a heartbeat within its lease is marked down",
    ),
    core(
        "mark-down-despite-sighting",
        200,
        "a node is marked down that other members still reach",
    ),
    core(
        "count-unconfirmed-silence",
        500,
        "a leader that was cut off marks healthy nodes down",
    ),
    core(
        "skip-lease-wait",
        500,
        "two processes hold a token of one partition",
    ),
    core(
        "renew-after-expiry",
        200,
        "two processes hold a token of one partition",
    ),
    core(
        "forget-margin",
        500,
        "two processes hold a token of one partition",
    ),
    core(
        "grant-on-deposed-leader",
        200,
        "two processes hold a token of one partition",
    ),
    core(
        "ignore-fence",
        50,
        "two processes hold a token of one partition",
    ),
    core(
        "release-before-work-ends",
        20,
        "two jobs of one partition run at the same time",
    ),
    core(
        "release-by-present-epoch",
        500,
        "two jobs of one partition run at the same time",
    ),
    core(
        "admission-outlives-primary",
        500,
        "a member lacks acknowledged writes",
    ),
    core(
        "former-primary-reports",
        1_500,
        "a replica that has every write stops counting",
    )
    .with_known_seed(197),
    core(
        "report-ignores-minimum",
        500,
        "a partition takes no writes although its replicas are complete",
    ),
    core(
        "handover-forgets-limit",
        200,
        "a primary keeps its role for longer than allowed",
    ),
    core("run-copies", 500, "two processes run as the same member"),
    core(
        "proof-from-copy",
        1_000,
        "a running process loses its lease to a copy of its directory",
    ),
    core(
        "proof-from-other-boot",
        1_000,
        "a running process loses its lease to another machine",
    ),
    core(
        "forget-backers",
        500,
        "a node bootstraps a second cluster on its own",
    ),
    Row {
        scene: Some((5, CUT_OFF_WHILE_DECIDING)),
        ..full(
            "decision-outlives-term",
            20,
            "a decision of the previous leader is committed",
        )
    },
    core(
        "believe-late-goodbye",
        500,
        "a process that has just started is marked down",
    ),
    core(
        "missing-store-is-current",
        300,
        "a node with a lost store counts as an in-sync replica",
    ),
    full("skip-fsync", 100, "a power failure loses the Raft log"),
    full(
        "ack-before-fsync",
        100,
        "the node acknowledges log entries that are not durable",
    ),
    full(
        "apply-uncommitted",
        20,
        "a node applies entries that are not committed",
    ),
    full(
        "stale-read",
        100,
        "a read after the barrier misses acknowledged writes",
    ),
    etcd(
        "replace-last-holder",
        300,
        "empty nodes expel those with the data",
    )
    .with_known_seed(33),
    etcd(
        "ignore-etcd-id",
        200,
        "a fork of etcd gets a leader of its own",
    ),
    full(
        "replace-last-holder",
        300,
        "empty nodes expel those with the data",
    )
    .with_known_seed(34),
    full(
        "lease-length-is-local",
        500,
        "two processes hold a token of one partition",
    )
    .with_known_seed(19),
    full(
        "trust-raft-wal-end",
        500,
        "a leader lacks committed entries",
    ),
    full(
        "trust-replica-wal-end",
        500,
        "intact replicas drop acknowledged writes",
    ),
    full("trust-own-clock", 300, "timers fire a day early or late"),
    full(
        "ignore-fork",
        500,
        "writes that a restored majority lacks are deleted",
    )
    .with_known_seed(75),
    full(
        "skip-unreadable-entry",
        200,
        "a rolling upgrade of the application loses writes",
    )
    .with_known_seed(46),
    full(
        "no-time-to-connect",
        500,
        "after one lost connection, no quorum confirms the leader",
    )
    .with_known_seed(106),
    Row {
        scene: Some((3, "1.2s platform ephemeral=true")),
        ..full("move-fails-guard", 20, "a write fails in a rollout")
    },
    Row {
        scene: Some((5, "1.2s platform ephemeral=true")),
        ..full("stop-while-leaving", 10, "a scale-in loses partitions")
    },
    Row {
        scene: Some((3, WIPE_DURING_ROLLOUT)),
        ..full(
            "halt-blocks-copy",
            50,
            "a rollout cannot end after a disk was lost",
        )
    },
    full("two-bootstraps", 20, "one cluster becomes two"),
    full("reuse-raft-id", 100, "two disks share one internal id").with_known_seed(26),
    full("skip-event-on-resume", 20, "a hook never receives an event"),
    full(
        "quorum-off-by-one",
        100,
        "two quorums need not share a voter",
    ),
    full(
        "etag-never-changes",
        10,
        "clients never receive a new topology",
    ),
    full("ack-before-copies", 20, "acknowledged records are lost"),
    full(
        "check-token-before-read",
        50,
        "a deposed primary still proves its ownership",
    ),
    full(
        "accept-removed-key",
        100,
        "a removed member gets into a secured cluster",
    )
    .with_known_seed(26),
    full(
        "refuse-newer-member",
        100,
        "a node that is behind refuses a leader that joined meanwhile",
    ),
    core(
        "prefer-live-replica",
        10_000,
        "a stale replica overwrites one with acknowledged writes",
    )
    .with_known_seed(625),
    full(
        "prefer-live-replica",
        1_000,
        "a stale replica overwrites one with acknowledged writes",
    )
    .with_known_seed(132),
    Row {
        scene: Some((3, LAST_REPLICA_IS_LOST)),
        ..etcd(
            "commit-below-minimum",
            20,
            "one lost disk undoes a write that was read",
        )
    },
    Row {
        scene: Some((3, FLIPPED_BITS)),
        ..full("trust-stored-records", 500, "a damaged record is served").with_known_seed(50)
    },
    Row {
        scene: Some((3, FLIPPED_BITS)),
        ..full(
            "store-panic-is-skipped",
            500,
            "a damaged replica skips writes and stays in sync",
        )
        .with_known_seed(50)
    },
    Row {
        scene: Some((3, RESET_DURING_RESTORE)),
        ..full("stranded-replica-stays", 1_000, "a restore never ends").with_known_seed(36)
    },
    full(
        "ignore-ids-in-flight",
        20,
        "a write with a request id is applied twice",
    ),
    objects(
        "object-ignores-condition",
        10,
        "a stale writer overwrites an object",
    ),
    objects("object-forgets-id", 10, "a repeated request counts twice"),
    objects("alarm-rings-early", 10, "an alarm rings before its time"),
    objects(
        "alarm-clears-newer",
        10,
        "an alarm that is set during its hook is lost",
    ),
    full("feed-skips-evicted", 100, "a change feed has a gap"),
    full("timer-fires-early", 20, "a timer fires before its time"),
    full(
        "timer-ignores-log",
        100,
        "a timer fires twice, or after it was moved",
    ),
    full(
        "lock-token-repeats",
        20,
        "two grants have the same fencing token",
    ),
    full("lock-ignores-renewal", 20, "two clients hold a lock"),
    full(
        "split-keeps-wrong-keys",
        100,
        "a restore into more partitions loses keys",
    )
    .with_known_seed(22),
    core(
        "balancer-overshoots",
        50,
        "primaries move for ever under constant load",
    ),
    core(
        "balancer-ignores-budget",
        500,
        "one round interrupts too many partitions of a node",
    ),
    core(
        "plan-undoes-balancer",
        50,
        "a plan hands the balancer's primaries back",
    ),
    core(
        "swap-is-one-way",
        100,
        "a plan moves a swapped replica back",
    ),
    core("swap-ignores-disks", 200, "a swap fills a disk"),
    core(
        "plan-fills-full-node",
        200,
        "a repair fills a disk while another has room",
    ),
    full(
        "certify-strangers",
        50,
        "an unknown key is accepted as a member",
    ),
    core(
        "forget-token-uses",
        500,
        "more nodes join with a token than it allows",
    ),
];

/// Plants every bug of the table in turn. Returns true if all were found within their limits.
pub(crate) fn run(cli: &Cli) -> Result<bool, String> {
    let watch = Stopwatch::start();
    let rows = TABLE
        .iter()
        .filter(|row| cli.plant.as_deref().is_none_or(|only| only == row.name));
    let (mut found_all, mut bugs) = (true, 0);
    println!(
        "{:<26} {:<5} {:>8} {:>7}  {:<28} breaks",
        "bug", "level", "seed", "limit", "rule"
    );
    for row in rows {
        bugs += 1;
        let found = find(cli, row)?;
        let (seed, rule) = match &found {
            Some((seed, rule)) => (seed.to_string(), rule.as_str()),
            None => (String::from("-"), "not found"),
        };
        let rule = if found.is_some() {
            style(rule).green()
        } else {
            style(rule).red().bold()
        };
        println!(
            "{:<26} {:<5} {seed:>8} {:>7}  {rule:<28} {}",
            row.name, row.level, row.limit, row.breaks
        );
        found_all &= found.is_some();
    }
    let wall = watch.elapsed().as_secs_f64();
    println!(
        "{bugs} bugs, {} found within their limits, {wall:.1} wall seconds",
        if found_all { "all" } else { "NOT all" }
    );
    Ok(found_all)
}

/// Returns a seed that fails with the bug of `row`, and the broken rule. It is an error if that seed also fails without the bug.
fn find(cli: &Cli, row: &Row) -> Result<Option<(u64, String)>, String> {
    let mut cli = Cli {
        level: Some(row.level),
        external_log: row.is_on_etcd,
        objects: row.has_objects,
        nodes: row.scene.map(|(nodes, _)| nodes),
        plant: Some(row.name.to_owned()),
        ..cli.clone()
    };
    let faults = row.scene.map(|(_, faults)| faults.parse::<FaultSchedule>());
    let faults = faults.transpose().map_err(|error| error.to_string())?;
    let found = search(&Pool::new(&cli), row, faults.as_ref())?;
    cli.plant = None;
    if let Some((seed, _)) = found
        && let Some(violation) = Pool::new(&cli).once(seed, faults.as_ref())?.violation
    {
        let (name, rule) = (row.name, violation.rule);
        return Err(format!("seed {seed} breaks `{rule}` even without `{name}`"));
    }
    Ok(found)
}

/// Runs the seeds of `row` until one fails. Returns that seed and the broken rule.
fn search(
    pool: &Pool<'_>,
    row: &Row,
    faults: Option<&FaultSchedule>,
) -> Result<Option<(u64, String)>, String> {
    if let Some(seed) = row.known_seed
        && let Some(violation) = pool.once(seed, faults)?.violation
    {
        return Ok(Some((seed, violation.rule)));
    }
    if faults.is_some() {
        for seed in 1..=row.limit {
            if let Some(violation) = pool.once(seed, faults)?.violation {
                return Ok(Some((seed, violation.rule)));
            }
        }
        return Ok(None);
    }
    // Each step runs a few seeds per worker and takes the smallest seed that failed, so the result
    // does not depend on the number of workers.
    let (step, each) = match row.level {
        Level::Core => (40, 20),
        Level::Full => (4, 1),
    };
    let mut at = 1;
    while at <= row.limit {
        let end = (at + step).min(row.limit + 1);
        let mut found: Option<(u64, String)> = None;
        let pieces = (at..end).step_by(each);
        let pieces = pieces.map(|from| (from, (end - from).min(each as u64)));
        pool.run(pieces.collect(), |outcome| {
            if let Some(violation) = outcome.violation
                && found.as_ref().is_none_or(|(seed, _)| outcome.seed < *seed)
            {
                found = Some((outcome.seed, violation.rule));
            }
            true
        })?;
        if found.is_some() {
            return Ok(found);
        }
        at = end;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use clusterkit_core::planted::Bug;

    use super::TABLE;

    #[test]
    fn every_bug_that_can_be_planted_is_in_the_table() {
        for bug in Bug::SIMULATED {
            let row = TABLE.iter().find(|row| row.name == bug.name());
            assert!(row.is_some(), "{}", bug.name());
        }
    }
}
