//! Runs the model on random schedules, with and without planted bugs.

use super::*;

pub(super) fn schedules() -> u64 {
    std::env::var("SCHEDULES").map_or(400, |count| count.parse().unwrap())
}

pub(super) fn run(world: &mut World) -> Verdict {
    let restores = world.chance(15);
    let victim = world.rng.usize(0..3);
    world.loses_disk = !restores && world.chance(50);
    let mut old = None;
    for step in 0..STEPS {
        if restores && step == STEPS / 3 {
            old = Some(world.nodes[victim].disk.clone());
        }
        // Faults are so frequent that few primaries would otherwise get to acknowledge a quorum
        // write early.
        if world.quorum_percent > 0 && step % CALM_EVERY == 0 {
            world.calm()?;
        }
        let applied = world.order.len();
        world.step()?;
        world.interrupt_takeover(applied);
    }
    world.slow = None;
    if let Some(old) = old {
        for _ in 0..ROUNDS {
            world.round(None)?;
        }
        world.restore(&old, victim);
    }
    for _ in 0..ROUNDS {
        world.round(None)?;
        if world.is_healed() {
            return Ok(());
        }
    }
    let lengths: Vec<usize> = world.nodes.iter().map(|node| node.data.len()).collect();
    let record = world.record();
    let applied = world.order.len();
    Err(format!(
        "the copies have {lengths:?} of {applied} operations: {record:?}"
    ))
}

#[test]
fn no_schedule_loses_or_reorders_operations() {
    if let Ok(seed) = std::env::var("SCHEDULE") {
        let flaws = std::env::var("FLAWS").map_or(Flaws::Natural, |_| Flaws::All);
        let mut world = World::new(seed.parse().unwrap(), flaws);
        world.is_verbose = true;
        panic!("{:?}", run(&mut world));
    }
    for seed in 0..schedules() {
        if let Err(broken) = run(&mut World::new(seed, Flaws::Natural)) {
            panic!("seed {seed}: {broken}");
        }
    }
}

#[test]
fn the_schedules_find_every_planted_bug() {
    for &bug in Bug::REPLICA_MODEL {
        plant(Some(bug));
        let found = (0..2_000)
            .find_map(|seed| Some((seed, run(&mut World::new(seed, Flaws::Natural)).err()?)));
        plant(None);
        let (seed, broken) = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}: seed {seed}: {broken}");
    }
}
