//! Seat reservations: conditional writes, request ids, timers, and a background job that runs on
//! one node at a time.
//!
//! - `curl -X PUT 127.0.0.1:28001/events/gala/seats/1 -d Ada` reserves a seat.
//! - `curl -X POST 127.0.0.1:28001/events/gala/seats/1/paid` pays for it.
//! - `curl -X POST 127.0.0.1:28001/events/gala/waiting -d Bob` joins the waiting list.
//! - `curl 127.0.0.1:28001/events/gala` shows all seats.
//!
//! A seat that is not paid within a minute becomes free, and the node that owns the event calls the
//! next waiting guest.

use std::collections::{BTreeMap, VecDeque};

use axum::extract::{self, Path};
use axum::http::StatusCode;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use clusterkit_replica::idempotency::IdempotencyKey;
use clusterkit_replica::timers::Timers;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnedPartition, OwnerLayer, Replica, State,
    UnixMillis, Write,
};
use serde::{Deserialize, Serialize};

/// The events of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Events {
    events: BTreeMap<String, Event>,
    /// When the reservation of each unpaid seat expires, by event and seat.
    unpaid: Timers<(String, String)>,
    /// The outbox: calls that are still to be made, each with a unique number.
    calls: BTreeMap<u64, String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Event {
    /// The guest on each seat.
    seats: BTreeMap<String, String>,
    waiting: VecDeque<String>,
}

#[derive(Serialize, Deserialize)]
enum Op {
    Reserve {
        event: String,
        seat: String,
        guest: String,
        unpaid_ms: u64,
    },
    Pay {
        event: String,
        seat: String,
    },
    Wait {
        event: String,
        guest: String,
    },
    /// Frees an unpaid seat, and adds a call to the next waiting guest.
    Expire {
        event: String,
        seat: String,
    },
    /// Removes the call with this number from the outbox.
    Called(u64),
}

impl State for Events {
    type Op = Op;
    type Answer = Option<String>; // the guest who has the seat

    fn apply(&mut self, write: Write<Op>) -> Option<String> {
        match write.op {
            Op::Reserve {
                event,
                seat,
                guest,
                unpaid_ms,
            } => {
                let seats = &mut self.events.entry(event.clone()).or_default().seats;
                if !seats.contains_key(&seat) {
                    // Replicas have no common clock, but they all see this time.
                    let expiry = UnixMillis(write.time.0 + unpaid_ms);
                    self.unpaid.set((event, seat.clone()), expiry);
                }
                return Some(seats.entry(seat).or_insert(guest).clone());
            }
            Op::Pay { event, seat } => {
                let guest = self.events.get(&event)?.seats.get(&seat).cloned();
                self.unpaid.cancel(&(event, seat));
                return guest;
            }
            Op::Wait { event, guest } => {
                let event = self.events.entry(event).or_default();
                event.waiting.push_back(guest);
            }
            Op::Expire { event: name, seat } => {
                self.unpaid.cancel(&(name.clone(), seat.clone()));
                let event = self.events.get_mut(&name)?;
                event.seats.remove(&seat);
                let guest = event.waiting.pop_front()?;
                let call = format!("{name}: {guest}, seat {seat} is free");
                self.calls.insert(write.position.seq, call);
            }
            Op::Called(number) => drop(self.calls.remove(&number)),
        }
        None
    }

    fn next_timer(&self) -> Option<(UnixMillis, Op)> {
        let (expiry, unpaid) = self.unpaid.first()?;
        let (event, seat) = unpaid.clone();
        Some((expiry, Op::Expire { event, seat }))
    }
}

/// Calls the waiting guests of one partition, while this node owns it.
async fn call_guests(events: OwnedPartition<InMemory<Events>>) -> Result<(), Error> {
    let next_call = |events: &Events| {
        let (number, call) = events.calls.first_key_value()?;
        Some((*number, call.clone()))
    };
    while !events.is_releasing() {
        match events.read(next_call).await? {
            Some((number, call)) => {
                // At least once: if this node is killed between the call and the write, the next
                // owner calls again.
                tracing::info!("{call}");
                events.write(Op::Called(number)).await?;
            }
            None => events.changed().await,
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
        event,
        seat,
        guest: guest.clone(),
        unpaid_ms: app.unpaid_ms,
    };
    let written = app.node.write(key.partition(), op).await?;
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
        .write(key.partition(), Op::Pay { event, seat })
        .await?;
    Ok(match written.answer {
        Some(_guest) => StatusCode::OK,
        None => StatusCode::NOT_FOUND,
    })
}

async fn join_waiting_list(
    app: extract::State<App>,
    key: OwnedKey,
    id: Option<IdempotencyKey>,
    Path(event): Path<String>,
    guest: String,
) -> Result<(), Error> {
    // A client that retries with the same `Idempotency-Key` gets only one place.
    let op = Op::Wait { event, guest };
    app.node.write_once(key.partition(), id, op).await?;
    Ok(())
}

async fn show(
    app: extract::State<App>,
    key: OwnedKey,
    Path(event): Path<String>,
) -> Result<Json<BTreeMap<String, String>>, Error> {
    let guests = |events: &Events| {
        let event = events.events.get(&event);
        event.map(|event| event.seats.clone()).unwrap_or_default()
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
    let node = Replica::builder(Options::from_env()?, InMemory::<Events>::default());
    let node = node.start().await?;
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
    let (stopped, jobs) = tokio::join!(node.run_until_signal(), node.run_each(call_guests));
    stopped?;
    jobs?;
    Ok(())
}
