//! Graceful shutdown of processes, as the embedded node does it.
//!
//! `clusterkit_core::member::departure` decides the steps. The messages of a stopping process may
//! get lost or arrive late. After the timeout the process exits in any case.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::coordinator::promotions_without;
use clusterkit_core::id::LogIndex;
use clusterkit_core::member::Input;
use clusterkit_core::member::departure::{Step, next_step};
use clusterkit_core::placement::MinimalMove;

use super::parts::Stop;
use super::process::Phase;
use crate::core_level::oracles::violation::Check;
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Answer, Event, Purpose, Slot, What};

/// Timeout for the messages of a stopping process.
const STOP_LIMIT: Duration = Duration::from_secs(2);
/// The part of `STOP_LIMIT` that is left when the process stops waiting for its jobs.
const WORK_RESERVE: Duration = Duration::from_millis(500);
/// Interval in which a stopping process checks whether it can continue.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Longest time for closing files and connections.
const CLOSING: Duration = Duration::from_millis(150);

impl World {
    /// Starts the shutdown of the process of `slot`. The next process starts `lasts` after its end.
    pub(crate) fn stop(&mut self, slot: Slot, lasts: Duration, feature_level: u32) {
        let by = self.now + STOP_LIMIT;
        let process = self.process_mut(slot);
        if process.stop.is_some() {
            return;
        }
        process.stop = Some(Stop {
            by,
            lasts,
            feature_level,
            after: LogIndex(0),
            closing: false,
        });
        self.plan(slot, Duration::ZERO, What::Stop);
        self.plan(slot, STOP_LIMIT, What::Stop);
    }

    /// Carries out the next step of the shutdown of `slot`.
    pub(crate) fn advance_shutdown(&mut self, slot: Slot) -> Check {
        let process = self.process(slot);
        let Some(stop) = process.stop.filter(|stop| !stop.closing) else {
            return Ok(());
        };
        let in_time = self.now < stop.by && self.reaches_quorum(slot);
        let known = process
            .disk
            .raft_id
            .filter(|_| in_time && process.phase == Phase::Member);
        let leads = process.leads.is_some() && self.log.leader == Some(slot);
        let incarnation = process.disk.incarnation;
        if known.is_some() && process.view.applied() < stop.after {
            self.plan(slot, LOOK_EVERY, What::Stop);
            return Ok(());
        }
        let hurries = self.now + WORK_RESERVE >= stop.by;
        let step = |me| next_step(&process.view, me, incarnation, leads, hurries);
        let step = known.map(|me| (me, step(me)));
        let Some((node, step)) = step.filter(|(_, step)| *step != Step::End) else {
            return self.close(slot);
        };
        let at = process.clock.wall(self.now);
        let promotions = promotions_without(&MinimalMove::default(), &process.view, node, at);
        let command = match step {
            Step::Announce => Command::Stop {
                node,
                incarnation,
                promotions,
                at,
            },
            Step::SayGoodbye => {
                self.tell(slot, Input::EndLease)?;
                Command::Goodbye {
                    node,
                    incarnation,
                    promotions,
                    at,
                }
            }
            Step::AwaitSuccessors | Step::AwaitLeader | Step::End => {
                self.plan(slot, LOOK_EVERY, What::Stop);
                return Ok(());
            }
        };
        self.propose(slot, command, Purpose::Stop);
        Ok(())
    }

    /// Handles the result of a proposal that the stopping process of `slot` made.
    pub(crate) fn stop_answered(&mut self, slot: Slot, result: &Answer) -> Check {
        let Some(stop) = &mut self.process_mut(slot).stop else {
            return Ok(());
        };
        match result {
            Answer::Applied(applied) => stop.after = applied.index,
            // The node has a newer process, or it was removed.
            Answer::Rejected(_) => stop.by = Duration::ZERO,
            Answer::NoLeader | Answer::Unknown => {}
        }
        self.advance_shutdown(slot)
    }

    fn close(&mut self, slot: Slot) -> Check {
        self.tell(slot, Input::EndLease)?;
        let process = self.process_mut(slot);
        let member = process.member.as_ref();
        let farewell = member.and_then(|member| member.lease().view().farewell());
        process.disk.farewell = farewell.or(process.disk.farewell);
        let takes = self.rng.duration(Duration::ZERO..=CLOSING);
        if let Some(stop) = &mut self.process_mut(slot).stop {
            stop.closing = true;
        }
        self.plan(slot, takes, What::Ended);
        Ok(())
    }

    /// Ends the process of `slot` after it has closed everything.
    pub(crate) fn end_stopped(&mut self, slot: Slot) {
        if let Some(stop) = self.process(slot).stop {
            self.kill(slot);
            self.process_mut(slot).feature_level = stop.feature_level;
            self.agenda.plan(self.now + stop.lasts, Event::Boot(slot));
        }
    }
}
