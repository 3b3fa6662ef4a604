//! Seats for events: several requests on the same data, a time limit, and work that only one node does.
//!
//! `curl -X PUT localhost:8080/events/gala/seats/1 -d Ada` reserves a seat, `curl -X POST localhost:8080/events/gala/seats/1/paid`
//! pays it, `curl localhost:8080/events/gala` shows all. A seat that is not paid within a minute becomes free, and the node
//! that owns the event calls the next guest on the list: `curl -X POST localhost:8080/events/gala/waiting -d Bob`.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{Path, State as Service};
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
    /// Who is to be called, each with a number of its own.
    calls: VecDeque<(u64, String)>,
    last_call: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Seat {
    guest: String,
    /// When the reservation ends, in milliseconds since 1970. `None`: it is paid.
    ends: Option<u64>,
}

/// Every operation can be repeated without harm, because a client sends it again after status 504.
#[derive(Serialize, Deserialize)]
enum Op {
    Reserve {
        seat: String,
        guest: String,
        unpaid_ms: u64,
    },
    Pay(String),
    Wait(String),
    /// Frees the seats whose time is over.
    End,
    Called(u64),
}

impl State for Events {
    type Op = (String, Op);
    type Answer = Option<String>; // the guest who has the seat

    fn apply(&mut self, write: Write<Self::Op>) -> Option<String> {
        // The copies have no common clock. They all see this time.
        let now = write.time.value();
        let (event, op) = write.op;
        let event = self.0.entry(event).or_default();
        event.end(now);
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
            Op::Called(number) => event.calls.retain(|call| call.0 != number),
        }
        None
    }
}

impl Event {
    fn end(&mut self, now: u64) {
        let is_over = |_: &String, seat: &mut Seat| seat.ends.is_some_and(|ends| ends <= now);
        for (seat, _) in self.seats.extract_if(.., is_over) {
            if let Some(guest) = self.waiting.pop_front() {
                self.last_call += 1;
                let call = format!("{guest}, seat {seat} is free");
                self.calls.push_back((self.last_call, call));
            }
        }
    }
}

/// Ends reservations and calls waiting guests, for one partition, while this node owns it.
async fn look_after(events: OwnedPartition<InMemory<Events>>) -> Result<(), Error> {
    while !events.is_releasing() {
        let (call, next) = events.read(due).await?;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        if let Some((event, number, call)) = call {
            // If this node is killed here, the next one calls again: better twice than never.
            tracing::info!("{event}: {call}");
            events.write((event, Op::Called(number))).await?;
        } else if let Some((ends, event)) = next {
            let left = Duration::from_millis(ends).saturating_sub(now);
            // A change can bring an earlier end.
            if tokio::time::timeout(left, events.changed()).await.is_err() {
                events.write((event, Op::End)).await?;
            }
        } else {
            events.changed().await;
        }
    }
    Ok(())
}

type Call = (String, u64, String);

/// Returns the next call, and the event in which a reservation ends next.
fn due(events: &Events) -> (Option<Call>, Option<(u64, String)>) {
    let calls = events.0.iter().filter_map(|(name, event)| {
        let (number, call) = event.calls.front()?;
        Some((name.clone(), *number, call.clone()))
    });
    let ends = events.0.iter().flat_map(|(name, event)| {
        let ends = event.seats.values().filter_map(|seat| seat.ends);
        ends.map(|ends| (ends, name.clone()))
    });
    (calls.min(), ends.min())
}

type Node = Service<(Replica<InMemory<Events>>, u64)>;

async fn reserve(
    Service((node, unpaid_ms)): Node,
    key: OwnedKey,
    Path((event, seat)): Path<(String, String)>,
    guest: String,
) -> Result<Result<(), (StatusCode, String)>, Error> {
    let op = Op::Reserve {
        seat,
        guest: guest.clone(),
        unpaid_ms,
    };
    let written = node.write(key.partition(), (event, op)).await?;
    let other = written.answer.filter(|holder| *holder != guest);
    Ok(other.map_or(Ok(()), |other| Err((StatusCode::CONFLICT, other))))
}

async fn pay(
    Service((node, _)): Node,
    key: OwnedKey,
    Path((event, seat)): Path<(String, String)>,
) -> Result<StatusCode, Error> {
    let written = node.write(key.partition(), (event, Op::Pay(seat))).await?;
    let paid = written.answer.map(|_| StatusCode::OK);
    Ok(paid.unwrap_or(StatusCode::NOT_FOUND))
}

async fn wait(
    Service((node, _)): Node,
    key: OwnedKey,
    Path(event): Path<String>,
    guest: String,
) -> Result<(), Error> {
    node.write(key.partition(), (event, Op::Wait(guest)))
        .await?;
    Ok(())
}

async fn show(
    Service((node, _)): Node,
    key: OwnedKey,
    Path(event): Path<String>,
) -> Result<Json<BTreeMap<String, String>>, Error> {
    let guests = |events: &Events| {
        let seats = events.0.get(&event).into_iter().flat_map(|it| &it.seats);
        seats
            .map(|(seat, it)| (seat.clone(), it.guest.clone()))
            .collect()
    };
    let guests = node.read(key.partition(), Fresh::Latest, guests).await?;
    Ok(Json(guests))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let unpaid_ms = std::env::var("UNPAID_MS").map_or(Ok(60_000), |limit| limit.parse())?;
    let node = Replica::start(Options::from_env()?, InMemory::<Events>::default()).await?;
    let app = Router::new()
        .route("/events/{event}", get(show))
        .route("/events/{event}/seats/{seat}", put(reserve))
        .route("/events/{event}/seats/{seat}/paid", post(pay))
        .route("/events/{event}/waiting", post(wait))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state((node.clone(), unpaid_ms));
    node.cluster().serve(app);
    // The jobs end when the node stops.
    let (stopped, jobs) = tokio::join!(node.run_until_signal(), node.run_each(look_after));
    stopped?;
    jobs?;
    Ok(())
}
