//! The example `consumer`: all messages are handled, in the order in which they were added.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_http::client::HttpRequest;
use clusterkit_replica::{InMemory, Replica};
use clusterkit_sim::{Process, Program, ProgramError, SimClient, Simulation, Violation};

use super::{Outcome, await_progress, check, pace, send};

#[allow(
    dead_code,
    reason = "a program of its own, whose `main` does not run here"
)]
#[path = "../../../../../clusterkit-replica/examples/consumer.rs"]
mod example;

const PARTITIONS: u32 = 4;
const QUEUES: u64 = 6;

/// One message, named by its number.
#[derive(Debug)]
struct Message {
    queue: u64,
    begun: Duration,
    /// When the client learnt the outcome of adding the message, and that outcome.
    ended: Option<(Duration, Outcome)>,
    /// The first and the last time that this message was handled, as positions in the sequence of
    /// all handled messages.
    handled: Option<(usize, usize)>,
}

#[derive(Debug, Default)]
struct Seen {
    messages: BTreeMap<String, Message>,
    handled: usize,
    /// An invariant that was violated while the cluster ran.
    broken: Option<(String, Duration)>,
}

#[derive(Debug, Default)]
struct Queues(Arc<Mutex<Seen>>);

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Seen {
    fn handle(&mut self, queue: &str, name: &str, now: Duration) {
        let number = self.handled;
        self.handled += 1;
        match self.messages.get_mut(name) {
            Some(message) if queue == format!("q{}", message.queue) => {
                let (first, _) = message.handled.unwrap_or((number, number));
                message.handled = Some((first, number));
            }
            _ => {
                let broken = format!("`{queue}` has the message {name}, which was not added to it");
                self.broken.get_or_insert((broken, now));
            }
        }
    }

    /// Returns an acknowledged message that was not handled.
    fn missing(&self) -> Option<String> {
        let mut messages = self.messages.iter();
        let missing = messages.find(|(_, message)| {
            message.handled.is_none()
                && message
                    .ended
                    .is_some_and(|(_, outcome)| outcome == Outcome::Done)
        });
        missing
            .map(|(name, message)| format!("message {name} of q{} is not handled", message.queue))
    }

    /// Returns a message that was handled although it was refused, or two messages that were
    /// handled in the wrong order.
    fn wrong(&self) -> Option<String> {
        for (name, message) in &self.messages {
            let Some((first, _)) = message.handled else {
                continue;
            };
            if let Some((_, Outcome::Refused)) = message.ended {
                return Some(format!("message {name} was refused, and is handled"));
            }
            let before = self.messages.iter().find(|(_, other)| {
                let is_before = other
                    .ended
                    .is_some_and(|(at, outcome)| outcome == Outcome::Done && at < message.begun);
                let is_later = other.handled.is_some_and(|(_, last)| last > first);
                other.queue == message.queue && is_before && is_later
            });
            if let Some((before, _)) = before {
                let queue = message.queue;
                return Some(format!(
                    "q{queue}: message {before} was added before {name}, and handled after it"
                ));
            }
        }
        None
    }
}

#[async_trait]
impl Program for Queues {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process
            .options()
            .partitions(PARTITIONS)
            .replication_factor(3);
        let node = Replica::start(options, InMemory::default()).await?;
        process.started(node.cluster());
        node.cluster().serve(example::app(&node));
        let seen = Arc::clone(&self.0);
        let observer = process.observer();
        let work = move |queue: &str, message: &str| {
            if fastrand::u32(0..50) == 0 {
                return Err(io::Error::other("the work fails sometimes"));
            }
            observer.note(format_args!("handles {message} of {queue}"));
            lock(&seen).handle(queue, message, observer.true_time());
            Ok(())
        };
        tokio::select! {
            () = process.stopped() => {}
            ended = node.run_each(move |queues| example::handle(queues, work.clone())) => ended?,
        }
        node.shutdown().await;
        Ok(())
    }

    async fn client(&self, mut client: SimClient) {
        let mut pace = pace(&mut client, 1);
        while !client.is_closing() {
            pace.tick().await;
            let queue = client.rng().below(QUEUES);
            let begun = client.true_time();
            let name = {
                let mut seen = lock(&self.0);
                let name = seen.messages.len().to_string();
                let message = Message {
                    queue,
                    begun,
                    ended: None,
                    handled: None,
                };
                seen.messages.insert(name.clone(), message);
                name
            };
            let request = HttpRequest::post(format!("/queues/q{queue}")).body(name.clone());
            let outcome = send(&mut client, request).await;
            let ended = client.true_time();
            client
                .observer()
                .note(format_args!("adds {name} to q{queue}: {outcome:?}"));
            if let Some(message) = lock(&self.0).messages.get_mut(&name) {
                message.ended = Some((ended, outcome));
            }
        }
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        if client.may_have_lost_data() {
            client
                .observer()
                .skipped(format_args!("messages: the faults have destroyed data"));
            return Ok(());
        }
        await_progress(&client, "messages-are-handled", || lock(&self.0).missing()).await?;
        let seen = lock(&self.0);
        if let Some((broken, at)) = &seen.broken {
            return Err(Violation::new("messages-are-added", broken, *at));
        }
        // With a clock that is too slow, two nodes may handle the messages of a queue at the same
        // time.
        let wrong = seen.wrong().filter(|_| client.clocks_are_kept());
        match wrong {
            Some(wrong) => Err(Violation::new(
                "queues-have-an-order",
                wrong,
                client.true_time(),
            )),
            None => Ok(()),
        }
    }
}

#[test]
fn every_message_is_handled_in_its_order_under_faults() {
    check(Simulation::new(|_| Queues::default()), 2);
}

/// Each node is cut off for longer than its lease lasts, and returns before another one takes over
/// its partitions. Its jobs then restart in the same epoch, while the last writes of the earlier
/// jobs may still be in flight.
#[test]
fn a_job_that_begins_again_sees_the_writes_of_the_one_before() {
    let mut cuts = String::new();
    for round in 0..40 {
        let at = 4.0 + 0.4 * f64::from(round);
        let node = round % 3 + 1;
        for other in (1..=3).filter(|other| *other != node) {
            cuts += &format!("{at:.3}s cut from=n{node} to=n{other} both=true lasts=0.16s\n");
        }
    }
    let simulation = Simulation::new(|_| Queues::default()).nodes(3);
    check(simulation.faults(cuts.parse().unwrap()), 1);
}
