//! Seat reservations: conditional writes, expiry, and a background job that runs on one node at a time.
//!
//! - `curl -X PUT localhost:8080/events/gala/seats/1 -d Ada` reserves a seat.
//! - `curl -X POST localhost:8080/events/gala/seats/1/paid` pays for it.
//! - `curl -X POST localhost:8080/events/gala/waiting -d Bob` joins the waiting list.
//! - `curl localhost:8080/events/gala` shows all seats.
//!
//! A seat that is not paid within a minute becomes free, and the node that owns the event calls the next waiting guest.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{self, Path};
use axum::http::StatusCode;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnedPartition, OwnerLayer, Replica, State, Write,
};
use serde::{Deserialize, Serialize};

/// The events of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Events(BTreeMap<String, Event>);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Event {
    seats: BTreeMap<String, Seat>,
    waiting: VecDeque<String>,
    /// The outbox: calls that are still to be made, each with a unique number.
    calls: VecDeque<(u64, String)>,
    last_call: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Seat {
    guest: String,
    /// When the reservation expires, in milliseconds since 1970. `None`: it is paid.
    ends: Option<u64>,
}

/// Every operation is idempotent, because a client retries after status 504, an unknown outcome.
#[derive(Serialize, Deserialize)]
enum Op {
    Reserve {
        seat: String,
        guest: String,
        unpaid_ms: u64,
    },
    Pay(String),
    Wait(String),
    /// Frees the seats whose reservations have expired.
    End,
    /// Removes the call with this number from the outbox.
    Called(u64),
}

impl State for Events {
    type Op = (String, Op);
    type Answer = Option<String>; // the guest who has the seat

    fn apply(&mut self, write: Write<Self::Op>) -> Option<String> {
        // Replicas have no common clock, but they all see this time.
        let now = write.time.value();
        let (event, op) = write.op;
        let event = self.0.entry(event).or_default();
        event.expire(now);
        match op {
            Op::Reserve {
                seat,
                guest,
                unpaid_ms,
            } => {
                let ends = Some(now + unpaid_ms);
                let seat = event.seats.entry(seat).or_insert(Seat { guest, ends });
                return Some(seat.guest.clone());
            }
            Op::Pay(seat) => {
                let seat = event.seats.get_mut(&seat)?;
                seat.ends = None;
                return Some(seat.guest.clone());
            }
            Op::Wait(guest) if event.waiting.contains(&guest) => {}
            Op::Wait(guest) => event.waiting.push_back(guest),
            Op::End => {}
            Op::Called(number) => event.calls.retain(|(id, _)| *id != number),
        }
        None
    }
}

impl Event {
    /// Frees the expired seats, and adds a call to the next waiting guest for each.
    fn expire(&mut self, now: u64) {
        let has_expired = |_: &String, seat: &mut Seat| seat.ends.is_some_and(|ends| ends <= now);
        for (seat, _) in self.seats.extract_if(.., has_expired) {
            if let Some(guest) = self.waiting.pop_front() {
                self.last_call += 1;
                let call = format!("{guest}, seat {seat} is free");
                self.calls.push_back((self.last_call, call));
            }
        }
    }
}

/// A call from the outbox of an event.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    event: String,
    number: u64,
    text: String,
}

impl Events {
    fn next_call(&self) -> Option<Call> {
        let calls = self.0.iter().filter_map(|(name, event)| {
            let (number, text) = event.calls.front()?;
            Some(Call {
                event: name.clone(),
                number: *number,
                text: text.clone(),
            })
        });
        calls.min()
    }

    /// Returns when the next reservation expires, and in which event.
    fn next_expiry(&self) -> Option<(u64, String)> {
        let expiries = self.0.iter().flat_map(|(name, event)| {
            let times = event.seats.values().filter_map(|seat| seat.ends);
            times.map(|time| (time, name.clone()))
        });
        expiries.min()
    }
}

/// Expires reservations and calls waiting guests, for one partition, while this node owns it.
async fn run_box_office(events: OwnedPartition<InMemory<Events>>) -> Result<(), Error> {
    while !events.is_releasing() {
        let pending = |events: &Events| (events.next_call(), events.next_expiry());
        let (call, expiry) = events.read(pending).await?;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        if let Some(call) = call {
            // At least once: if this node is killed between the call and the write, the next owner calls again.
            tracing::info!("{}: {}", call.event, call.text);
            events.write((call.event, Op::Called(call.number))).await?;
        } else if let Some((expires_at, event)) = expiry {
            let remaining = Duration::from_millis(expires_at).saturating_sub(now);
            // A write may add an earlier expiry, so it ends the wait.
            if tokio::time::timeout(remaining, events.changed())
                .await
                .is_err()
            {
                events.write((event, Op::End)).await?;
            }
        } else {
            events.changed().await;
        }
    }
    Ok(())
}

/// What the HTTP handlers share.
#[derive(Clone)]
struct App {
    node: Replica<InMemory<Events>>,
    /// How long a reservation lasts without payment.
    unpaid_ms: u64,
}

async fn reserve(
    app: extract::State<App>,
    key: OwnedKey,
    Path((event, seat)): Path<(String, String)>,
    guest: String,
) -> Result<Result<(), (StatusCode, String)>, Error> {
    let op = Op::Reserve {
        seat,
        guest: guest.clone(),
        unpaid_ms: app.unpaid_ms,
    };
    let written = app.node.write(key.partition(), (event, op)).await?;
    // `apply` has decided who gets the seat. A read before the write would race with other guests.
    Ok(match written.answer {
        Some(holder) if holder != guest => Err((StatusCode::CONFLICT, holder)),
        _ => Ok(()),
    })
}

async fn pay(
    app: extract::State<App>,
    key: OwnedKey,
    Path((event, seat)): Path<(String, String)>,
) -> Result<StatusCode, Error> {
    let written = app
        .node
        .write(key.partition(), (event, Op::Pay(seat)))
        .await?;
    Ok(match written.answer {
        Some(_guest) => StatusCode::OK,
        None => StatusCode::NOT_FOUND,
    })
}

async fn join_waiting_list(
    app: extract::State<App>,
    key: OwnedKey,
    Path(event): Path<String>,
    guest: String,
) -> Result<(), Error> {
    app.node
        .write(key.partition(), (event, Op::Wait(guest)))
        .await?;
    Ok(())
}

async fn show(
    app: extract::State<App>,
    key: OwnedKey,
    Path(event): Path<String>,
) -> Result<Json<BTreeMap<String, String>>, Error> {
    let guests = |events: &Events| {
        let Some(event) = events.0.get(&event) else {
            return BTreeMap::new();
        };
        event
            .seats
            .iter()
            .map(|(name, seat)| (name.clone(), seat.guest.clone()))
            .collect()
    };
    let guests = app
        .node
        .read(key.partition(), Fresh::Latest, guests)
        .await?;
    Ok(Json(guests))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let unpaid_ms = std::env::var("UNPAID_MS").map_or(Ok(60_000), |text| text.parse())?;
    let node = Replica::start(Options::from_env()?, InMemory::<Events>::default()).await?;
    let router = Router::new()
        .route("/events/{event}", get(show))
        .route("/events/{event}/seats/{seat}", put(reserve))
        .route("/events/{event}/seats/{seat}/paid", post(pay))
        .route("/events/{event}/waiting", post(join_waiting_list))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(App {
            node: node.clone(),
            unpaid_ms,
        });
    node.cluster().serve(router);
    // The jobs end when the node stops.
    let (stopped, jobs) = tokio::join!(node.run_until_signal(), node.run_each(run_box_office));
    stopped?;
    jobs?;
    Ok(())
}
