//! Sends prepared requests over plain sockets, for `bench writes`.
//!
//! The load shares the processors with the nodes, and xtask is not optimised. So a writer that uses a client of ours
//! takes more time than the node that answers it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::poll::{PollFd, PollFlags, poll};

use crate::clock::Stopwatch;

/// Timeout for a response.
const RESPONSE_TIMEOUT_MS: u16 = 10_000;

/// A request, and the addresses that get it one after the other.
pub(super) struct Exchange {
    addresses: Vec<String>,
    request: String,
}

impl Exchange {
    /// `line` has the method and the target.
    pub(super) fn new(addresses: Vec<String>, line: &str, body: &str) -> Self {
        let length = body.len();
        let request =
            format!("{line} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}");
        Self { addresses, request }
    }
}

/// Repeats some of the exchanges, with one request in flight.
struct Writer<'a> {
    exchanges: Box<dyn Iterator<Item = &'a Exchange> + 'a>,
    /// The current request, and the addresses that have not answered it yet.
    request: &'a str,
    addresses: &'a [String],
    open: BTreeMap<&'a str, TcpStream>,
}

impl Writer<'_> {
    /// Returns the connection of the request in flight.
    fn stream(&self) -> &TcpStream {
        &self.open[self.addresses[0].as_str()]
    }

    fn send(&mut self) -> anyhow::Result<()> {
        if self.addresses.is_empty() {
            let next = self.exchanges.next().context("there are no requests")?;
            (self.request, self.addresses) = (&next.request, &next.addresses);
        }
        if let Entry::Vacant(free) = self.open.entry(&self.addresses[0]) {
            let stream = TcpStream::connect(free.key());
            let stream = stream.with_context(|| format!("cannot reach {}", free.key()))?;
            stream.set_read_timeout(Some(Duration::from_millis(RESPONSE_TIMEOUT_MS.into())))?;
            free.insert(stream);
        }
        Ok(self.stream().write_all(self.request.as_bytes())?)
    }

    /// Reads the response: status 200 with one flat JSON object. Returns whether the exchange is complete.
    fn receive(&mut self, buffer: &mut [u8]) -> anyhow::Result<bool> {
        let mut length = 0;
        while !buffer[..length].trim_ascii_end().ends_with(b"}") {
            let read = self.stream().read(&mut buffer[length..])?;
            length += read;
            ensure!(
                read > 0 && buffer.starts_with(b"HTTP/1.1 200"),
                "unexpected response of {}: {}",
                self.addresses[0],
                String::from_utf8_lossy(&buffer[..length])
            );
        }
        self.addresses = &self.addresses[1..];
        Ok(self.addresses.is_empty())
    }
}

/// Lets `count` writers repeat `exchanges` for about `lasts`, and returns the number of exchanges per second. Blocks
/// the thread.
pub(super) fn rate(
    exchanges: &[Exchange],
    count: usize,
    keeps_connections: bool,
    lasts: Duration,
) -> anyhow::Result<f64> {
    let writer = |number| Writer {
        exchanges: Box::new(exchanges.iter().cycle().skip(number).step_by(count)),
        request: "",
        addresses: &[],
        open: BTreeMap::new(),
    };
    let mut writers: Vec<Writer<'_>> = (0..count).map(writer).collect();
    writers.iter_mut().try_for_each(Writer::send)?;
    let (watch, mut buffer, mut done) = (Stopwatch::start(), [0; 4_096], 0_u32);
    while watch.elapsed() < lasts {
        let streams = writers.iter().map(|writer| writer.stream().as_fd());
        let streams = streams.map(|stream| PollFd::new(stream, PollFlags::POLLIN));
        let mut streams: Vec<PollFd<'_>> = streams.collect();
        let answers = poll(&mut streams, RESPONSE_TIMEOUT_MS)?;
        ensure!(answers > 0, "no response within {RESPONSE_TIMEOUT_MS} ms");
        let answered: Vec<bool> = streams.iter().map(|it| it.any() != Some(false)).collect();
        for (writer, _) in writers.iter_mut().zip(answered).filter(|(_, is)| *is) {
            done += u32::from(writer.receive(&mut buffer)?);
            if !keeps_connections {
                writer.open.clear();
            }
            writer.send()?;
        }
    }
    ensure!(done > 0, "no request was answered");
    Ok(f64::from(done) / watch.elapsed().as_secs_f64())
}
