//! The network between the machines: segments in flight, cut links, and the two ends of each
//! connection.
//!
//! The network behaves like TCP over bad links. The bytes of a connection arrive complete and in
//! order, or not at all. Lost segments are retransmitted later, and early segments wait for the
//! missing ones. A machine that died silently does not respond. When it is back, it resets
//! connections that it does not know. [`super::net`] opens and reads the connections.

mod delivery;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::ReadBuf;

use super::net::Names;
use crate::Rng;

/// Maximum number of bytes in one direction that are not read yet.
const WINDOW_BYTES: usize = 256 << 10;
/// Shortest and longest delay until a lost segment is retransmitted.
const RESEND: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(400));
/// First port for outgoing connections.
const EPHEMERAL: u16 = 32_768;

/// The current quality of the network.
#[derive(Clone, Debug)]
pub(crate) struct Weather {
    /// Shortest and longest delay of a segment.
    pub(crate) latency: (Duration, Duration),
    /// Additional delay of every segment.
    pub(crate) distance: Duration,
    /// Longest additional delay.
    pub(crate) extra: Duration,
    /// Number of segments in a thousand that are lost and retransmitted.
    pub(crate) loss: u32,
    /// Number of segments in a thousand that are delayed, so that others overtake them.
    pub(crate) reorder: u32,
    /// Number of messages between members, in a thousand, that arrive twice.
    pub(crate) duplicate: u32,
}

impl Default for Weather {
    fn default() -> Self {
        Self {
            latency: (Duration::from_micros(300), Duration::from_micros(1_500)),
            distance: Duration::ZERO,
            extra: Duration::ZERO,
            loss: 0,
            reorder: 0,
            duplicate: 0,
        }
    }
}

/// The network between all machines.
#[derive(Debug)]
pub(crate) struct Fabric(Mutex<State>, pub(super) Names);

#[derive(Debug)]
struct State {
    now: Duration,
    rng: Rng,
    weather: Weather,
    sequence: u64,
    under_way: BinaryHeap<Reverse<Parcel>>,
    /// Number of cuts between a sender and a receiver, and the parcels that they hold back.
    cuts: BTreeMap<(IpAddr, IpAddr), Cut>,
    machines: BTreeMap<IpAddr, Machine>,
    listeners: BTreeMap<SocketAddr, Waiting>,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    /// Wakers to call after the lock is released.
    wake: Vec<Waker>,
    /// Running hash of everything that arrived, for comparisons.
    hash: u64,
    figures: NetworkStats,
}

/// Counters of the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkStats {
    pub(crate) connections: u64,
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
}

#[derive(Debug, Default)]
struct Cut {
    depth: u32,
    held: Vec<Parcel>,
}

#[derive(Debug, Default)]
struct Machine {
    boot: u64,
    /// Whether the machine sends no response at all, not even a refusal of a connection.
    silent: bool,
    /// The additional delay of its packets, and how many in a thousand are lost.
    extra: Duration,
    loss: u32,
    /// Number of faults that reset the connections to the machine.
    resetting: u32,
    next_port: u16,
}

#[derive(Debug)]
struct Waiting {
    boot: u64,
    accepted: VecDeque<u64>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct Parcel {
    at: Duration,
    sequence: u64,
    from: IpAddr,
    to: IpAddr,
    connection: u64,
    /// The index of the connection's end that receives this parcel.
    side: usize,
    what: What,
}

#[derive(Debug)]
enum What {
    Open,
    Opened,
    /// The sequence number of the segment in its direction, and the segment.
    Segment(u64, Segment),
    Reset,
}

#[derive(Debug)]
enum Segment {
    Data(Bytes),
    Fin,
}

impl PartialEq for Parcel {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Parcel {}

impl PartialOrd for Parcel {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Parcel {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

#[derive(Debug)]
struct Connection {
    ends: [End; 2],
    opened: Opening,
    opener: Option<Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Opening {
    Asked,
    Open,
    Refused,
}

#[derive(Debug)]
struct End {
    address: SocketAddr,
    boot: u64,
    inbox: VecDeque<Bytes>,
    /// The number of the next segment in order, and segments that arrived early.
    expected: u64,
    early: BTreeMap<u64, Segment>,
    ended: bool,
    reset: bool,
    /// Whether no process holds this end any more.
    gone: bool,
    /// Number of segments sent, and number of sent bytes that are not read yet.
    sent: u64,
    unread: usize,
    finished: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl End {
    fn new(address: SocketAddr, boot: u64) -> Self {
        Self {
            address,
            boot,
            inbox: VecDeque::new(),
            expected: 0,
            early: BTreeMap::new(),
            ended: false,
            reset: false,
            gone: false,
            sent: 0,
            unread: 0,
            finished: false,
            reader: None,
            writer: None,
        }
    }
}

/// Adds `value` to a running hash.
fn mix(hash: u64, value: u64) -> u64 {
    (hash.rotate_left(23) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Fabric {
    pub(crate) fn new(rng: Rng) -> Self {
        let state = Mutex::new(State {
            now: Duration::ZERO,
            rng,
            weather: Weather::default(),
            sequence: 0,
            under_way: BinaryHeap::new(),
            cuts: BTreeMap::new(),
            machines: BTreeMap::new(),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            wake: Vec::new(),
            hash: 0,
            figures: NetworkStats::default(),
        });
        Self(state, Names::default())
    }

    /// Runs `work` and calls the wakers after releasing the lock, because a waker may run code that
    /// locks again.
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = work(&mut state);
        let wake = std::mem::take(&mut state.wake);
        drop(state);
        wake.into_iter().for_each(Waker::wake);
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the time to `now` and delivers everything that has arrived.
    pub(crate) fn advance(&self, now: Duration) {
        self.with(|state| state.advance(now));
    }

    /// Returns the virtual time.
    pub(crate) fn now(&self) -> Duration {
        self.lock().now
    }

    pub(crate) fn figures(&self) -> NetworkStats {
        self.lock().figures
    }

    /// Returns the hash of everything that was delivered.
    pub(crate) fn hash(&self) -> u64 {
        self.lock().hash
    }

    pub(crate) fn weather(&self, change: impl FnOnce(&mut Weather)) {
        change(&mut self.lock().weather);
    }

    pub(crate) fn set_link(&self, host: IpAddr, extra: Duration, loss: u32) {
        let mut state = self.lock();
        let machine = state.machine(host);
        machine.extra = extra;
        machine.loss = loss;
    }

    /// Cuts the link from one machine to another. Cuts are counted, so they may overlap.
    pub(crate) fn cut(&self, from: IpAddr, to: IpAddr) {
        self.lock().cuts.entry((from, to)).or_default().depth += 1;
    }

    /// Removes one cut. When no cut is left, the segments that were held back are retransmitted.
    pub(crate) fn mend(&self, from: IpAddr, to: IpAddr) {
        self.lock().mend(from, to);
    }

    /// Begins or ends a period in which connections to `host` are reset. Such periods are counted,
    /// so they may overlap.
    pub(crate) fn set_resetting(&self, host: IpAddr, begins: bool) {
        let mut state = self.lock();
        let count = &mut state.machine(host).resetting;
        *count = if begins { *count + 1 } else { *count - 1 };
    }

    /// Starts a process on `host`. Returns its boot number.
    pub(crate) fn boot(&self, host: IpAddr) -> u64 {
        self.with(|state| state.boot(host))
    }

    /// Ends the process on `host`. With `silent` its machine dies, too, and sends no resets.
    pub(crate) fn died(&self, host: IpAddr, silent: bool) {
        self.with(|state| state.died(host, silent));
    }

    pub(super) fn listen(&self, host: IpAddr, boot: u64, port: u16) -> io::Result<SocketAddr> {
        let mut state = self.lock();
        let port = match port {
            0 => state.port(host),
            port => port,
        };
        let address = SocketAddr::new(host, port);
        if state.listeners.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let waiting = Waiting {
            boot,
            accepted: VecDeque::new(),
            waker: None,
        };
        state.listeners.insert(address, waiting);
        Ok(address)
    }

    pub(super) fn unlisten(&self, address: SocketAddr, boot: u64) {
        self.with(|state| {
            if state
                .listeners
                .get(&address)
                .is_some_and(|w| w.boot == boot)
                && let Some(waiting) = state.listeners.remove(&address)
            {
                // No process will accept these connections.
                for connection in waiting.accepted {
                    state.close(connection, 1);
                }
            }
        });
    }

    pub(super) fn poll_accept(
        &self,
        address: SocketAddr,
        boot: u64,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<(u64, SocketAddr)>> {
        let mut state = self.lock();
        let Some(waiting) = state.listeners.get_mut(&address).filter(|w| w.boot == boot) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let Some(connection) = waiting.accepted.pop_front() else {
            waiting.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let remote = state.connections.get(&connection);
        let remote = remote.map_or(address, |connection| connection.ends[0].address);
        Poll::Ready(Ok((connection, remote)))
    }

    /// Starts to open a connection. [`Self::poll_opened`] returns the result.
    pub(super) fn open(&self, from: IpAddr, boot: u64, to: SocketAddr) -> u64 {
        self.lock().open(from, boot, to)
    }

    pub(super) fn poll_opened(
        &self,
        connection: u64,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        let Some(found) = state.connections.get_mut(&connection) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        match found.opened {
            Opening::Open => Poll::Ready(Ok(())),
            Opening::Refused => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            Opening::Asked => {
                found.opener = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(super) fn poll_read(
        &self,
        connection: u64,
        side: usize,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|state| {
            let Some(found) = state.connections.get_mut(&connection) else {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            };
            let [here, there] = found.pair(side);
            if here.reset {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            let mut read = 0;
            while buffer.remaining() > 0
                && let Some(front) = here.inbox.front_mut()
            {
                let taken = front.len().min(buffer.remaining());
                buffer.put_slice(&front[..taken]);
                front.advance(taken);
                read += taken;
                if front.is_empty() {
                    here.inbox.pop_front();
                }
            }
            if read > 0 {
                there.unread -= read.min(there.unread);
                state.wake.extend(there.writer.take());
                return Poll::Ready(Ok(()));
            }
            if here.ended || buffer.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }
            here.reader = Some(cx.waker().clone());
            Poll::Pending
        })
    }

    pub(super) fn poll_write(
        &self,
        connection: u64,
        side: usize,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|state| {
            let Some(found) = state.connections.get_mut(&connection) else {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            };
            let [here, _] = found.pair(side);
            if here.reset || here.finished {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let wanted: usize = slices.iter().map(|slice| slice.len()).sum();
            let length = wanted.min(WINDOW_BYTES.saturating_sub(here.unread));
            if length == 0 && wanted > 0 {
                here.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let mut bytes = Vec::with_capacity(length);
            for slice in slices {
                let taken = slice.len().min(length - bytes.len());
                bytes.extend_from_slice(&slice[..taken]);
            }
            here.unread += length;
            state.segment(connection, side, Segment::Data(Bytes::from(bytes)));
            Poll::Ready(Ok(length))
        })
    }

    /// Ends writing on the end `side`.
    pub(super) fn finish(&self, connection: u64, side: usize) {
        self.with(|state| state.finish(connection, side));
    }

    /// Closes the end `side`.
    pub(super) fn close(&self, connection: u64, side: usize) {
        self.with(|state| state.close(connection, side));
    }
}

impl Connection {
    /// Returns the end `side` and the other end.
    fn pair(&mut self, side: usize) -> [&mut End; 2] {
        let [first, second] = &mut self.ends;
        if side == 0 {
            [first, second]
        } else {
            [second, first]
        }
    }
}
