//! [`Load`]: the load generator. It sends prepared requests over plain sockets; `protocol` has
//! their bytes.
//!
//! The generator shares the processors with the servers, and this binary is not optimised, so a
//! real client would take more CPU than the server. Here a request costs little more than its
//! system calls, whichever system gets it.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use serde::Serialize;

use super::protocol::{Protocol, Session};
use super::usage::{cpu_seconds, thread_cpu_seconds};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const FILLING_CLIENTS: usize = 64;

/// The resolution of the timeout of a poll.
const TICK: Duration = Duration::from_millis(1);

/// A load in which each client has at most one request in flight.
pub(crate) struct Load {
    pub(crate) protocol: Protocol,
    /// The addresses of the servers.
    pub(crate) servers: Vec<String>,
    /// The operations, which the clients take in turn.
    pub(crate) operations: Vec<Operation>,
    pub(crate) clients: u16,
    /// If false, each request has a new connection.
    pub(crate) keeps_connections: bool,
    /// The processes whose CPU time is measured.
    pub(crate) pids: Vec<u32>,
}

/// A request, and the indexes of the servers that get it one after the other.
pub(crate) struct Operation {
    pub(crate) servers: Range<usize>,
    pub(crate) request: Vec<u8>,
}

/// The result of one run of a load. CPU times are per operation.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) server_cpu_us: f64,
    pub(crate) generator_cpu_us: f64,
}

impl Load {
    /// Returns a load on one server, over connections that stay open.
    pub(crate) fn on(
        server: String,
        protocol: Protocol,
        requests: impl Iterator<Item = Vec<u8>>,
        clients: u16,
        pids: Vec<u32>,
    ) -> Self {
        let operation = |request| Operation {
            servers: 0..1,
            request,
        };
        Self {
            protocol,
            servers: vec![server],
            operations: requests.map(operation).collect(),
            clients,
            keeps_connections: true,
            pids,
        }
    }

    /// Runs the load for the duration `lasts`. Any response but a success is an error. Blocks the
    /// thread.
    pub(crate) fn run(&self, lasts: Duration) -> anyhow::Result<Sample> {
        let (mut run, mut events) = Run::start(self, self.clients.into(), usize::MAX)?;
        let cpu_before = (cpu_seconds(&self.pids)?, thread_cpu_seconds()?);
        let watch = Stopwatch::start();
        while watch.elapsed() < lasts || run.finished == 0 {
            run.receive(&mut events)?;
        }
        let seconds = watch.elapsed().as_secs_f64();
        let count = run.finished as f64;
        let sample = Sample {
            per_second: count / seconds,
            generator_cpu_us: (thread_cpu_seconds()? - cpu_before.1) * 1e6 / count,
            server_cpu_us: (cpu_seconds(&self.pids)? - cpu_before.0) * 1e6 / count,
        };
        // Waiting for the outstanding requests detects one that never gets its response, and leaves
        // the servers idle for the next load.
        run.limit = run.started;
        run.finish(&mut events)?;
        Ok(sample)
    }

    /// Starts `per_second` operations per second for the duration `lasts`, however slowly they
    /// finish, and returns their latencies. The latencies include the wait for a free client, so a
    /// pause of the server counts for every operation that it delays. Blocks the thread.
    pub(crate) fn latencies(
        &self,
        per_second: f64,
        lasts: Duration,
    ) -> anyhow::Result<Vec<Duration>> {
        self.latencies_until(per_second, lasts, &AtomicBool::new(false))
    }

    /// As [`Self::latencies`], but ends early when another thread sets `is_done`.
    pub(crate) fn latencies_until(
        &self,
        per_second: f64,
        mut lasts: Duration,
        is_done: &AtomicBool,
    ) -> anyhow::Result<Vec<Duration>> {
        let clients = usize::from(self.clients);
        // The first operation of each client opens its connection, and is not measured.
        let (mut run, mut events) = Run::start(self, clients, clients)?;
        run.finish(&mut events)?;
        let mut queue = VecDeque::new();
        let mut due_at = vec![Duration::ZERO; clients];
        let mut latencies = Vec::new();
        let watch = Stopwatch::start();
        let mut next = Duration::ZERO;
        while next < lasts || !queue.is_empty() || run.idle.len() < clients {
            let now = watch.elapsed();
            if is_done.load(Ordering::Relaxed) {
                lasts = lasts.min(now);
            }
            ensure!(
                now < lasts + RESPONSE_TIMEOUT,
                "the server does not sustain {per_second:.0} operations per second"
            );
            while next < now.min(lasts) {
                queue.push_back(now);
                next += Duration::from_secs_f64(per_second.recip());
            }
            while let Some(&due) = queue.front()
                && let Some(client) = run.idle.pop()
            {
                queue.pop_front();
                due_at[client] = due;
                run.start_operation(client)?;
            }
            let were_idle = run.idle.len();
            run.receive_within(&mut events, TICK)?;
            let now = watch.elapsed();
            latencies.extend(
                run.idle[were_idle..]
                    .iter()
                    .map(|client| now - due_at[*client]),
            );
        }
        Ok(latencies)
    }

    /// Sends every operation once, as fast as the clients get their responses, and returns the
    /// latencies. Blocks the thread.
    pub(crate) fn latencies_of_all(&self) -> anyhow::Result<Vec<Duration>> {
        let clients = usize::from(self.clients);
        let count = self.operations.len();
        let watch = Stopwatch::start();
        let (mut run, mut events) = Run::start(self, clients, 0)?;
        let mut sent_at = vec![Duration::ZERO; clients];
        let mut latencies = Vec::new();
        while run.finished < run.started {
            run.receive(&mut events)?;
            let now = watch.elapsed();
            while let Some(client) = run.idle.pop() {
                latencies.push(now - std::mem::replace(&mut sent_at[client], now));
                if run.started < count {
                    run.start_operation(client)?;
                }
            }
        }
        Ok(latencies)
    }

    /// Sends every operation once, so that all keys exist. Blocks the thread.
    pub(crate) fn fill(&self) -> anyhow::Result<()> {
        let count = self.operations.len();
        let (mut run, mut events) = Run::start(self, count.min(FILLING_CLIENTS), count)?;
        run.finish(&mut events)
    }
}

struct Run<'a> {
    load: &'a Load,
    poll: Poll,
    /// One slot for each server of each client. The index is the token of the socket.
    connections: Vec<Option<(TcpStream, Session)>>,
    /// The index of each client's operation.
    current: Vec<usize>,
    /// The number of operations to start.
    limit: usize,
    /// The clients that have stopped because of `limit`.
    idle: Vec<usize>,
    started: usize,
    finished: usize,
    buffer: Vec<u8>,
}

impl<'a> Run<'a> {
    fn start(load: &'a Load, clients: usize, limit: usize) -> anyhow::Result<(Self, Events)> {
        let slots = clients * load.servers.len();
        let mut run = Self {
            load,
            poll: Poll::new()?,
            connections: (0..slots).map(|_| None).collect(),
            current: vec![0; clients],
            limit,
            idle: Vec::new(),
            started: 0,
            finished: 0,
            buffer: vec![0; 16 << 10],
        };
        (0..clients).try_for_each(|client| run.start_operation(client))?;
        Ok((run, Events::with_capacity(slots)))
    }

    fn finish(&mut self, events: &mut Events) -> anyhow::Result<()> {
        while self.finished < self.limit {
            self.receive(events)?;
        }
        Ok(())
    }

    fn start_operation(&mut self, client: usize) -> anyhow::Result<()> {
        let next = self.started % self.load.operations.len();
        self.current[client] = next;
        self.started += 1;
        self.send(client, self.load.operations[next].servers.start)
    }

    fn send(&mut self, client: usize, server: usize) -> anyhow::Result<()> {
        let load = self.load;
        let slot = client * self.load.servers.len() + server;
        let (stream, session) = match &mut self.connections[slot] {
            Some(open) => open,
            closed => {
                let address = &load.servers[server];
                let stream = std::net::TcpStream::connect(address);
                let stream = stream.with_context(|| format!("cannot reach {address}"))?;
                stream.set_nodelay(true)?;
                stream.set_nonblocking(true)?;
                let mut stream = TcpStream::from_std(stream);
                let registry = self.poll.registry();
                registry.register(&mut stream, Token(slot), Interest::READABLE)?;
                closed.insert((stream, Session::default()))
            }
        };
        let request = &load.operations[self.current[client]].request;
        session.request(&load.protocol, request);
        flush(stream, session)
    }

    fn receive(&mut self, events: &mut Events) -> anyhow::Result<()> {
        self.receive_within(events, RESPONSE_TIMEOUT)?;
        ensure!(
            !events.is_empty(),
            "no response within {RESPONSE_TIMEOUT:?}"
        );
        Ok(())
    }

    /// Waits for responses. A client that has finished its operation starts the next one.
    fn receive_within(&mut self, events: &mut Events, timeout: Duration) -> anyhow::Result<()> {
        while let Err(error) = self.poll.poll(events, Some(timeout)) {
            ensure!(error.kind() == ErrorKind::Interrupted, error);
        }
        let load = self.load;
        for event in events.iter() {
            let Token(slot) = event.token();
            let client = slot / load.servers.len();
            let server = slot % load.servers.len();
            let Some((stream, session)) = &mut self.connections[slot] else {
                continue;
            };
            // The buffer is larger than any response, so one read drains the socket.
            let length = match stream.read(&mut self.buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                read => read?,
            };
            ensure!(length > 0, "{} closed a connection", load.servers[server]);
            let is_complete = session.receive(&load.protocol, &self.buffer[..length]);
            if !is_complete.with_context(|| format!("the response of {}", load.servers[server]))? {
                flush(stream, session)?;
                continue;
            }
            if !load.keeps_connections {
                self.connections[slot] = None;
            }
            if server + 1 < load.operations[self.current[client]].servers.end {
                self.send(client, server + 1)?;
            } else {
                self.finished += 1;
                if self.started < self.limit {
                    self.start_operation(client)?;
                } else {
                    self.idle.push(client);
                }
            }
        }
        Ok(())
    }
}

/// Sends the output of `session`. With one small request in flight, the socket always has room for
/// it.
fn flush(stream: &mut TcpStream, session: &mut Session) -> anyhow::Result<()> {
    stream.write_all(&session.output)?;
    session.output.clear();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    use super::*;

    /// Calls `run` with a load on a server that echoes lines. Also returns the number of lines that
    /// the server has got.
    fn on_echo<T>(requests: &[&str], run: fn(&Load) -> T) -> (T, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let echo = |line| (&stream).write_all(format!("{line}\n").as_bytes());
            lines.map(echo).map_while(Result::ok).count()
        });
        let requests = requests.iter().map(|request| request.as_bytes().to_vec());
        let protocol = Protocol::Resp("ok\n".into());
        let load = Load::on(address, protocol, requests, 1, Vec::new());
        (run(&load), server.join().unwrap())
    }

    #[test]
    fn filling_sends_an_operation_once() {
        let (filled, requests) = on_echo(&["ok\n"], Load::fill);
        filled.unwrap();
        assert_eq!(requests, 1);
    }

    #[test]
    fn a_closed_loop_times_each_operation_once() {
        let (latencies, requests) = on_echo(&["ok\n"; 5], Load::latencies_of_all);
        assert_eq!((latencies.unwrap().len(), requests), (5, 5));
    }

    #[test]
    fn a_paced_load_times_every_operation_even_if_the_server_falls_behind() {
        let run = |load: &Load| load.latencies(1e6, Duration::from_micros(200));
        let (latencies, requests) = on_echo(&["ok\n"], run);
        assert_eq!((latencies.unwrap().len(), requests), (200, 201));
    }

    #[test]
    fn one_refused_request_fails_the_run() {
        let run = |load: &Load| load.run(Duration::from_secs(60));
        let (sample, requests) = on_echo(&["ok\n", "ok\n", "refused\n"], run);
        assert!(format!("{:#}", sample.unwrap_err()).contains("refused"));
        assert_eq!(requests, 3);
    }
}
