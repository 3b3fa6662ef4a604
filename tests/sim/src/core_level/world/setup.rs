//! Builds the world of a run from its seed: sizes, settings, faults and start times.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::config::ClusterConfig;
use clusterkit_core::detector::DetectorConfig;
use clusterkit_core::hooks::Limits;
use clusterkit_core::lease::LeaseTerms;
use clusterkit_core::lease::LeaseTiming;
use clusterkit_sim::internal::SeedLists;
use clusterkit_sim::{
    DuelConfig, Fault, FaultKind, FaultSchedule, Rng, RunOptions, ScheduleConfig, ScheduledFault,
    Trace,
};

use super::agenda::{Agenda, Event, Slot};
use super::join_tokens::Keys;
use super::log::Log;
use super::net::Net;
use super::{Settings, World};
use crate::core_level::faults::quiet::Quiet;
use crate::core_level::node::app::App;
use crate::core_level::node::process::OLDER;
use crate::core_level::oracles::facts::Oracle;
use crate::core_level::oracles::tokens::keeps_margin;

/// Timeout for settling after the last fault.
const SETTLE_MAX: Duration = Duration::from_secs(240);

/// Longest pause before a cancelled copy is tried again.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Number of runs in a thousand that only test leases.
const DUELS_PERMILLE: u32 = 300;

/// Number of runs in a thousand with a secured cluster.
const SECURED_PERMILLE: u32 = 200;

/// With at least this many nodes, the start of most nodes is delayed by `LATE`.
const MANY: Slot = 100;
const LATE: Duration = Duration::from_secs(5);

const HOUR: Duration = Duration::from_secs(3_600);

/// Number of faults per virtual hour, if hours were requested.
const FAULTS_AN_HOUR: u32 = 24;

/// The usual `seen_by_others_limit`, in leases. It applies to a node that the other nodes hear but
/// the leader does not.
const VOUCHED_LEASES: u32 = 21;

/// Faults that only the full level supports.
const ELSEWHERE: &[FaultKind] = &[
    FaultKind::FullDisk,
    FaultKind::HungDisk,
    FaultKind::Suspend,
    FaultKind::DnsOutage,
    FaultKind::RestoreDirectory,
    FaultKind::Damage,
    FaultKind::Reset,
];

/// Number of runs in a thousand with a cascade of failures, and when it begins.
const CASCADE_PERMILLE: u32 = 80;
const CASCADE_BEGINS: Duration = Duration::from_secs(5);

/// Builds the world of `seed`, in which all nodes start for the first time.
pub(crate) fn build(seed: u64, options: &RunOptions, has_external_log: bool) -> World {
    let root = Rng::new(seed);
    let mut sizes = root.split("sizes");
    let mut profile = root.split("profile");
    // A duel cuts a node off from all others, with one cut for each of them.
    let few = options.nodes.is_none_or(|nodes| nodes < 10);
    let duels = profile.chance(DUELS_PERMILLE) && few && options.hours.is_none();
    let mut drawn = draw_nodes(&mut sizes);
    if duels {
        drawn = [3, 3, 4, 5][profile.index(4)];
    }
    let nodes = options.nodes.unwrap_or(drawn).max(1);
    let zones = if sizes.chance(300) {
        sizes.within(2..=4)
    } else {
        0
    };
    let zones = u32::try_from(zones).unwrap_or(0);
    let mut settings = draw_settings(&mut sizes, nodes);
    let mut duration = sizes.duration(Duration::from_secs(10)..=Duration::from_secs(45));
    if let Some(hours) = options.hours {
        duration = HOUR * hours;
        slow_down(&mut settings, &mut profile);
    }
    if duels {
        sharpen(&mut settings, &mut profile);
    }
    let vouched_leases = if root.split("mesh").chance(300) {
        VOUCHED_LEASES / 5
    } else {
        VOUCHED_LEASES
    };
    settings.detector.seen_by_others_limit = settings.detector.lease * vouched_leases;
    let mut events = root.split("events");
    if events.chance(300) {
        // The cluster keeps so few events that a single command emits more than are kept.
        settings.config.events_kept = [1, 4, 16, 64][events.index(4)];
    }
    settings.enforces = root.split("minimum").chance(500);
    settings.admits = root.split("admissions").chance(500);
    let lists = SeedLists::ALL;
    settings.seeds = lists[root.split("seed lists").index(lists.len())];
    let tolerated = settings
        .detector
        .lease_timing()
        .tolerated_drift_ppm()
        .max(LeaseTerms::SLEW_PPM);
    let drawn = if duels {
        let config = DuelConfig {
            nodes,
            duration: profile.duration(Duration::from_secs(8)..=Duration::from_secs(16)),
            lease: settings.detector.lease,
            drift_margin_ppm: tolerated,
        };
        FaultSchedule::duel(&mut root.split("faults"), &config)
            .then_isolate_each(&mut root.split("isolations"), &config)
    } else {
        let faults = options.hours.map(|hours| hours * FAULTS_AN_HOUR);
        let faults = faults.unwrap_or_else(|| u32::try_from(sizes.within(0..=14)).unwrap_or(5));
        draw_faults(&root, faults, nodes, zones, duration, tolerated)
    };
    let mut scene = root.split("cascade");
    let is_plain = !duels && options.hours.is_none();
    let cascade = if is_plain && scene.chance(CASCADE_PERMILLE) {
        Some(FaultSchedule::cascade(
            &mut scene,
            nodes,
            CASCADE_BEGINS,
            settings.detector.lease,
        ))
    } else {
        None
    };
    let mut drawn = cascade.flatten().unwrap_or(drawn);
    if has_external_log {
        let mut rng = root.split("external log");
        drawn = drawn.with_external_log(&mut rng, nodes, settings.detector.lease);
    }
    let faults = options.faults.clone().unwrap_or(drawn);
    let begins = faults.ends_at().max(Duration::from_secs(5));
    let mut world = World {
        now: Duration::ZERO,
        agenda: Agenda::default(),
        trace: Trace::new(options.trace),
        net: Net::new(root.split("net")),
        probes_rng: root.split("probes"),
        questions: BTreeMap::new(),
        requests: 0,
        log: Log::new(root.split("log"), has_external_log),
        keys: root.split("keys").chance(SECURED_PERMILLE).then(Keys::new),
        processes: Vec::new(),
        app: App::new(
            settings.config.partition_count as usize,
            faults.has(FaultKind::OldStore),
        ),
        oracle: Oracle::default(),
        quiet: Quiet::new(begins, SETTLE_MAX + retried_for(&faults)),
        trusts_clocks: keeps_margin(&faults, tolerated),
        rng: root.split("world"),
        hooks_rng: root.split("hooks"),
        jobs_rng: root.split("jobs"),
        seeds_rng: root.split("seeds"),
        founded: BTreeMap::new(),
        missed_seeds: false,
        rounds: 0,
        moves: 0,
        starving_rng: root.split("starving"),
        supervisors_rng: root.split("supervisors"),
        refusals_rng: root.split("refusals"),
        settings,
        faults,
    };
    let numbers = [
        u64::from(nodes),
        u64::from(world.settings.config.partition_count),
    ];
    world.trace.step(Duration::ZERO, "world", &numbers, || {
        format!("{:?}", world.settings)
    });
    for number in 0..nodes {
        world.add_slot(if zones == 0 { 0 } else { number % zones + 1 });
    }
    draw_builds(&mut world, root.split("builds"));
    for slot in 1..=nodes {
        let at = world.rng.duration(Duration::ZERO..=Duration::from_secs(2));
        // In a very large world, most nodes start after the cluster has formed.
        let at = if slot == 1 { Duration::ZERO } else { at };
        let is_late = nodes >= MANY && slot > MANY / 10;
        let at = if is_late { at + LATE } else { at };
        world.agenda.plan(at, Event::Boot(slot));
    }
    for (number, fault) in world.faults.faults().iter().enumerate() {
        world.agenda.plan(fault.at, Event::FaultBegins(number));
        if fault.fault.lasts().is_some() {
            world.agenda.plan(fault.ends_at(), Event::FaultEnds(number));
        }
    }
    if world.faults.has(FaultKind::Cancel) {
        world.agenda.plan(world.quiet.begins(), Event::MakeUp);
    }
    world.agenda.plan(world.first_write(), Event::Write);
    world.agenda.plan(
        world.quiet.begins() + Duration::from_secs(1),
        Event::Settled,
    );
    world
}

/// Returns the longest backoff before a copy that was cancelled at its deadline is retried. The
/// backoff doubles each time, so it is not longer than the time for which faults shortened the
/// deadlines.
fn retried_for(faults: &FaultSchedule) -> Duration {
    let short = |fault: &ScheduledFault| match fault.fault {
        Fault::Deadline { lasts, .. } => lasts,
        _ => Duration::ZERO,
    };
    let short: Duration = faults.faults().iter().map(short).sum();
    short.min(RETRY_MAX)
}

/// Lets some nodes of some clusters start with the older build. They are upgraded when they
/// restart.
fn draw_builds(world: &mut World, mut rng: Rng) {
    if !rng.chance(250) {
        return;
    }
    for process in &mut world.processes {
        if rng.chance(500) {
            process.feature_level = OLDER;
        }
    }
}

/// Draws the number of nodes: mostly a handful, sometimes dozens, rarely a thousand.
fn draw_nodes(rng: &mut Rng) -> u32 {
    let nodes = match rng.below(20_000) {
        0 => rng.within(1_000..=1_200),
        1..=200 => rng.within(20..=60),
        201..=600 => rng.within(1..=2),
        _ => rng.within(3..=9),
    };
    u32::try_from(nodes).unwrap_or(3)
}

fn draw_settings(rng: &mut Rng, nodes: Slot) -> Settings {
    let partitions = match nodes {
        0..=9 => rng.within(8..=32),
        10..=99 => rng.within(64..=200),
        _ => 1_024,
    };
    let lease = [500, 1_000, 2_000][rng.index(3)];
    let lease = Duration::from_millis(lease);
    let factor = [1, 2, 2, 3, 3, 3, 3, 4][rng.index(8)];
    let few = nodes < 10;
    let config = ClusterConfig {
        partition_count: u32::try_from(partitions).unwrap_or(16),
        replication_factor: factor,
        moves_in_flight: if few { [1, 4, 64][rng.index(3)] } else { 64 },
        moves_per_node: if few { [1, 2, 32][rng.index(3)] } else { 32 },
        repair_delay_ms: rng.within(500..=15_000),
        min_in_sync: u32::try_from(rng.within(1..=u64::from(factor))).unwrap_or(1),
        max_down_permille: [334, 334, 500, 1_000][rng.index(4)],
        handover_deadline_ms: [0, 1_000, 10_000, 10_000][rng.index(4)],
        ..ClusterConfig::default()
    };
    let detector = DetectorConfig {
        lease,
        drift_margin: lease / 20,
        window: rng.duration(Duration::from_millis(20)..=Duration::from_millis(400)),
        seen_by_others_limit: lease * VOUCHED_LEASES,
        strike_memory: Duration::from_secs(15),
        return_delay_max: Duration::from_secs(8),
    };
    Settings {
        config,
        detector,
        pulse: lease / 4,
        // Expecting fewer nodes than there are would allow a second cluster.
        expected: if rng.chance(500) && nodes < MANY {
            nodes as usize
        } else {
            1
        },
        seeds: SeedLists::Same,
        admits: false,
        enforces: false,
        write_every: rng.duration(Duration::from_millis(5)..=Duration::from_millis(80)),
        copy_max: rng.duration(Duration::from_millis(20)..=Duration::from_secs(3)),
        hooks_fail_permille: [0, 50, 300][rng.index(3)],
        has_hooks: true,
        hooks: Limits {
            at_once: [50, 50, 4][rng.index(3)],
            queue: [1_024, 1_024, 16][rng.index(3)],
        },
    }
}

/// Makes everything but leases fast, so that the cluster acts while old leases are still live.
fn sharpen(settings: &mut Settings, rng: &mut Rng) {
    let config = &mut settings.config;
    config.partition_count = 8;
    config.replication_factor = [2, 3, 3][rng.index(3)];
    config.min_in_sync = config.min_in_sync.min(config.replication_factor);
    config.moves_in_flight = 64;
    config.moves_per_node = 32;
    let detector = &mut settings.detector;
    detector.drift_margin = detector.lease / [20, 4, 2, 2][rng.index(4)];
    detector.window = rng.duration(Duration::from_millis(5)..=Duration::from_millis(50));
    settings.pulse = detector.lease / [4, 8, 16][rng.index(3)];
    settings.copy_max = Duration::from_millis(50);
    settings.write_every = Duration::from_millis(20);
    settings.hooks_fail_permille = 0;
}

/// Uses the lease and heartbeat intervals of a wide-area cluster, and rare client writes, because
/// hours are simulated.
fn slow_down(settings: &mut Settings, rng: &mut Rng) {
    let timing = LeaseTiming::WAN;
    settings.detector.lease = timing.lease;
    settings.detector.drift_margin = timing.drift_margin;
    settings.detector.window = Duration::from_secs(1);
    settings.pulse = timing.lease / 4;
    settings.write_every = rng.duration(Duration::from_millis(100)..=Duration::from_millis(400));
}

fn draw_faults(
    root: &Rng,
    faults: u32,
    nodes: u32,
    zones: u32,
    duration: Duration,
    drift_margin_ppm: u32,
) -> FaultSchedule {
    let config = ScheduleConfig {
        nodes,
        zones,
        joins_max: 3,
        duration,
        faults,
        drift_margin_ppm,
        ..ScheduleConfig::default()
    };
    FaultSchedule::generate(&mut root.split("faults"), &config.without(ELSEWHERE))
}
