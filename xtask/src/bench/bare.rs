//! Sends prepared requests over plain sockets, for `bench writes`.
//!
//! The load shares the processors with the nodes, and xtask is not optimised. So a writer that uses a client of ours takes more
//! time than the node that answers it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};

use crate::clock::Stopwatch;

/// Time limit for an answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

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

/// Lets `writers` threads repeat `exchanges` for about `lasts`, and returns the number of exchanges per second.
pub(super) fn rate(
    exchanges: &[Exchange],
    writers: usize,
    keeps_connections: bool,
    lasts: Duration,
) -> anyhow::Result<f64> {
    let watch = Stopwatch::start();
    let write = |writer: usize| {
        let (mut open, mut answer, mut done) = (BTreeMap::new(), [0; 4_096], 0_u32);
        let own = exchanges.iter().cycle().skip(writer).step_by(writers);
        for Exchange { addresses, request } in own.take_while(|_| watch.elapsed() < lasts) {
            for address in addresses {
                let stream = match open.entry(address) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(free) => free.insert(connect(address)?),
                };
                ask(stream, request, &mut answer).with_context(|| format!("at {address}"))?;
            }
            if !keeps_connections {
                open.clear();
            }
            done += 1;
        }
        anyhow::Ok(done)
    };
    let done = std::thread::scope(|scope| {
        let threads = (0..writers).map(|writer| scope.spawn(move || write(writer)));
        let threads: Vec<_> = threads.collect();
        let ended = threads.into_iter().map(|thread| thread.join());
        let ended = ended.map(|ended| ended.map_err(|_| anyhow!("a writer panicked"))?);
        ended.sum::<anyhow::Result<u32>>()
    })?;
    ensure!(done > 0, "no request was answered");
    Ok(f64::from(done) / watch.elapsed().as_secs_f64())
}

fn connect(address: &str) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(address).with_context(|| format!("cannot reach {address}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    Ok(stream)
}

/// Sends `request`, and reads its answer: status 200 with one flat JSON object.
fn ask(stream: &mut TcpStream, request: &str, buffer: &mut [u8]) -> anyhow::Result<()> {
    stream.write_all(request.as_bytes())?;
    let mut length = 0;
    while !buffer[..length].trim_ascii_end().ends_with(b"}") {
        let read = stream.read(&mut buffer[length..])?;
        length += read;
        let answer = &buffer[..length];
        ensure!(
            read > 0 && answer.starts_with(b"HTTP/1.1 200"),
            "unexpected answer: {}",
            String::from_utf8_lossy(answer)
        );
    }
    Ok(())
}
