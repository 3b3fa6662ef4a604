//! The examples as processes that are stopped and killed.

#[path = "../../../tests/child_process.rs"]
mod child_process;
#[path = "../../../tests/fleet.rs"]
mod fleet;

use std::cell::RefCell;
use std::fs;
use std::time::Duration;

use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use futures_util::future::join_all;

use crate::seeds::repetitions;
use fleet::{Fleet, NODES};

const LIMIT: Duration = Duration::from_secs(60);

fn start(example: &str) -> Fleet {
    let program = format!("examples/{example}{}", std::env::consts::EXE_SUFFIX);
    Fleet::start(child_process::built(&program), |command, _, dir| {
        command.envs([("LOCKS", dir), ("OUTPUT", dir)]);
        command.env("UNPAID_MS", "3000");
    })
}

/// Writes new notes through `address` without a pause, and adds the names of the acknowledged ones
/// to `written`.
async fn write_notes(address: String, name: String, written: &RefCell<Vec<String>>) {
    let client = HttpClient::default();
    let mut tries = tokio::time::interval(Duration::from_millis(20));
    for number in 0..u64::MAX {
        let name = format!("{name}-{number}");
        let put = HttpRequest::new(Method::Put, format!("/notes/{name}")).body(name.clone());
        match client.send(&address, put.timeout(LIMIT)).await {
            Ok(answer) if answer.is_success() => written.borrow_mut().push(name),
            _ => drop(tries.tick().await),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_note_is_lost_when_nodes_are_killed() {
    const WRITERS: usize = 6;
    let kills =
        std::env::var("KILLS").map_or_else(|_| repetitions(4, 8), |kills| kills.parse().unwrap());
    let mut fleet = start("notes");
    let written = RefCell::default();
    let writers = (0..WRITERS).map(|writer| {
        let address = fleet.ports[writer % NODES].address();
        write_notes(address, writer.to_string(), &written)
    });
    let writing = join_all(writers);
    let killing = async {
        let mut looks = tokio::time::interval(Duration::from_millis(5));
        for round in 0..=kills {
            let wanted = written.borrow().len() + 30;
            let going_on = async {
                while written.borrow().len() < wanted {
                    looks.tick().await;
                }
            };
            let goes_on = tokio::time::timeout(LIMIT, going_on).await;
            assert!(goes_on.is_ok());
            let victims = match round % 4 {
                _ if round == kills => return,
                3 => 0..NODES,
                victim => victim..victim + 1,
            };
            victims.clone().for_each(|node| fleet.kill(node));
            victims.for_each(|node| fleet.run(node));
        }
    };
    tokio::select! {
        _ = writing => {}
        () = killing => {}
    }
    let written = written.into_inner();
    for (number, name) in written.iter().enumerate() {
        let get = HttpRequest::get(format!("/notes/{name}"));
        let found = fleet.send(number % NODES, &get).await;
        assert_eq!(found, (200, name.clone()));
    }
    println!("{kills} kills: all {} notes are there", written.len());
}

const JOBS: usize = 20;

/// Returns how often each job of the scheduler has run.
fn runs(fleet: &Fleet) -> [usize; JOBS] {
    let mut runs = [0; JOBS];
    for line in fleet.logs().lines() {
        let job = line.strip_suffix(" has run");
        if let Some(job) = job.and_then(|job| job.strip_prefix("job-")) {
            runs[job.parse::<usize>().unwrap()] += 1;
        }
    }
    runs
}

/// Waits until every job has run `times` more times.
async fn jobs_go_on(fleet: &Fleet, times: usize) {
    let wanted = runs(fleet).map(|before| before + times);
    let going_on = async {
        let mut looks = tokio::time::interval(Duration::from_millis(50));
        while runs(fleet)
            .iter()
            .zip(wanted)
            .any(|(is, target)| *is < target)
        {
            looks.tick().await;
        }
    };
    let goes_on = tokio::time::timeout(LIMIT, going_on).await;
    assert!(goes_on.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_job_runs_on_two_nodes_while_nodes_stop_and_fail() {
    let mut fleet = start("scheduler");
    for job in 0..JOBS {
        let add = format!("/jobs/job-{job}?every=50");
        let add = HttpRequest::new(Method::Put, add);
        assert_eq!(fleet.send(job % NODES, &add).await.0, 200);
    }
    let settled = HttpRequest::get("/v1/settled");
    // Each handover moves the primaries of a node to the other nodes, and then back.
    let handovers = std::env::var("HANDOVERS")
        .map_or_else(|_| repetitions(2, 4), |count| count.parse().unwrap());
    for round in 0..handovers {
        // Without this wait, the partitions would move faster than their jobs start.
        jobs_go_on(&fleet, 1).await;
        let node = round % NODES;
        let path = format!("/v1/nodes/node-{node}");
        let handover = format!("{path}/handover");
        let begun = fleet.send(node, &HttpRequest::post(&handover)).await;
        assert_eq!(begun.0, 200, "{}", begun.1);
        let handing_over = async {
            let mut looks = tokio::time::interval(Duration::from_millis(20));
            let look = HttpRequest::get(path);
            while !fleet
                .send(node, &look)
                .await
                .1
                .contains(r#""primaries":0,"#)
            {
                looks.tick().await;
            }
        };
        let done = tokio::time::timeout(LIMIT, handing_over).await;
        assert!(done.is_ok());
        let back = HttpRequest::new(Method::Delete, handover);
        assert_eq!(fleet.send(node, &back).await.0, 200);
        assert_eq!(fleet.send(node, &settled).await.0, 200);
    }
    let kills =
        std::env::var("KILLS").map_or_else(|_| repetitions(1, 3), |kills| kills.parse().unwrap());
    for round in 0..2 * kills {
        let node = round % NODES;
        // The jobs of a partition keep running while two of its replicas are in sync.
        assert_eq!(fleet.send(node, &settled).await.0, 200);
        match round % 2 {
            0 => fleet.stop(node),
            _ => fleet.kill(node),
        }
        // The other nodes continue all jobs.
        jobs_go_on(&fleet, 5).await;
        fleet.run(node);
    }
    assert!(!fleet.logs().contains("RUNS TWICE"));
    let runs: usize = runs(&fleet).iter().sum();
    println!(
        "{handovers} handovers, {kills} stops, {kills} kills: {runs} runs of jobs, none twice"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_queue_is_handled_in_its_order_while_nodes_fail() {
    const QUEUES: usize = 4;
    let mut fleet = start("consumer");
    let messages = 30;
    for message in 0..messages {
        if message % 10 == 5 {
            let node = message / 10 % NODES;
            fleet.kill(node);
            fleet.run(node);
        }
        for queue in 0..QUEUES {
            let add = HttpRequest::post(format!("/queues/q{queue}")).body(message.to_string());
            let added = fleet.send((message + queue) % NODES, &add).await;
            assert_eq!(added.0, 200);
        }
    }
    let handled = || fs::read_to_string(fleet.dir.path().join("handled")).unwrap_or_default();
    let last = format!(" {}\n", messages - 1);
    let all_handled = async {
        let mut looks = tokio::time::interval(Duration::from_millis(50));
        while !(0..QUEUES).all(|queue| handled().contains(&format!("q{queue}{last}"))) {
            looks.tick().await;
        }
    };
    let ended = tokio::time::timeout(LIMIT, all_handled).await;
    assert!(ended.is_ok(), "{}", handled());
    for queue in 0..QUEUES {
        let name = format!("q{queue} ");
        let handled = handled();
        let numbers = handled.lines().filter_map(|line| line.strip_prefix(&name));
        let mut numbers: Vec<usize> = numbers.map(|number| number.parse().unwrap()).collect();
        // A message may be delivered twice if a failure interrupted its handling, or if the
        // response was lost.
        numbers.dedup();
        assert_eq!(numbers, (0..messages).collect::<Vec<_>>(), "queue {queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_of_the_cache_expire_on_every_node() {
    let fleet = start("cache");
    let put = |key: &str, seconds: u64| {
        let path = format!("/cache/{key}?seconds={seconds}");
        HttpRequest::new(Method::Put, path).body("value")
    };
    assert_eq!(fleet.send(0, &put("long", 600)).await.0, 200);
    assert_eq!(fleet.send(1, &put("short", 1)).await.0, 200);
    let get = |key: &str| HttpRequest::get(format!("/cache/{key}"));
    let expired = async {
        let mut looks = tokio::time::interval(Duration::from_millis(50));
        while fleet.send(2, &get("short")).await.0 != 404 {
            looks.tick().await;
        }
    };
    tokio::time::timeout(LIMIT, expired).await.unwrap();
    for node in 0..NODES {
        let found = fleet.send(node, &get("long")).await;
        assert_eq!(found, (200, String::from("value")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seat_that_is_not_paid_goes_to_one_who_waits() {
    let mut fleet = start("seats");
    let may_fail = async {
        let mut looks = tokio::time::interval(Duration::from_millis(20));
        let look = HttpRequest::get("/v1/may-stop?nodes=node-0");
        while !fleet.send(0, &look).await.1.contains(r#""may_stop":true"#) {
            looks.tick().await;
        }
    };
    let grown = tokio::time::timeout(LIMIT, may_fail).await;
    assert!(grown.is_ok());
    let put = |seat: &str, guest: &'static str| {
        let path = format!("/events/gala/seats/{seat}");
        HttpRequest::new(Method::Put, path).body(guest)
    };
    let paid = HttpRequest::post("/events/gala/seats/1/paid");
    let show = HttpRequest::get("/events/g%61la");
    assert_eq!(fleet.send(0, &put("1", "Ada")).await.0, 200);
    assert_eq!(fleet.send(1, &paid).await.0, 200);
    assert_eq!(
        fleet.send(1, &paid).await.0,
        200,
        "paying twice is no error"
    );
    assert_eq!(fleet.send(2, &put("1", "Bob")).await, (409, "Ada".into()));
    assert_eq!(fleet.send(2, &put("2", "Cid")).await.0, 200);
    let waiting = HttpRequest::post("/events/gala/waiting").body("Bob");
    assert_eq!(fleet.send(1, &waiting).await.0, 200);
    // The node that has the reservation may fail. Another node then ends the reservation.
    fleet.kill(0);
    let called = async {
        let mut looks = tokio::time::interval(Duration::from_millis(50));
        while !fleet.logs().contains("gala: Bob, seat 2 is free") {
            looks.tick().await;
        }
    };
    let called = tokio::time::timeout(LIMIT, called).await;
    assert!(called.is_ok());
    assert_eq!(fleet.send(1, &show).await, (200, r#"{"1":"Ada"}"#.into()));
    // The jobs end with the process.
    fleet.stop(1);
}
