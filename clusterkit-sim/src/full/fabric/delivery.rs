//! Sends and delivers the segments of the [`Fabric`](super::Fabric), and opens, closes and resets
//! its connections.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::{
    Connection, EPHEMERAL, End, Machine, Opening, Parcel, RESEND, Segment, State, What, mix,
};

impl State {
    pub(super) fn advance(&mut self, now: Duration) {
        self.now = now;
        while self
            .under_way
            .peek()
            .is_some_and(|Reverse(parcel)| parcel.at <= now)
        {
            let Some(Reverse(parcel)) = self.under_way.pop() else {
                return;
            };
            match self.cuts.get_mut(&(parcel.from, parcel.to)) {
                Some(cut) if cut.depth > 0 => cut.held.push(parcel),
                _ => self.arrive(parcel),
            }
        }
    }

    pub(super) fn mend(&mut self, from: IpAddr, to: IpAddr) {
        let Some(cut) = self.cuts.get_mut(&(from, to)) else {
            return;
        };
        cut.depth = cut.depth.saturating_sub(1);
        if cut.depth > 0 {
            return;
        }
        for mut parcel in std::mem::take(&mut cut.held) {
            // Each connection has its own retransmission timer.
            parcel.at = self.now + self.rng.duration(Duration::ZERO..=RESEND.1);
            self.under_way.push(Reverse(parcel));
        }
    }

    pub(super) fn machine(&mut self, host: IpAddr) -> &mut Machine {
        self.machines.entry(host).or_default()
    }

    pub(super) fn port(&mut self, host: IpAddr) -> u16 {
        let machine = self.machine(host);
        machine.next_port = machine.next_port.wrapping_add(1) % EPHEMERAL;
        EPHEMERAL + machine.next_port
    }

    pub(super) fn boot(&mut self, host: IpAddr) -> u64 {
        let machine = self.machine(host);
        machine.boot += 1;
        machine.silent = false;
        let boot = machine.boot;
        // Peers that still send to an earlier process on this host learn now, at the latest, that
        // it has ended.
        self.reset_all(host);
        boot
    }

    pub(super) fn died(&mut self, host: IpAddr, silent: bool) {
        let machine = self.machine(host);
        machine.boot += 1;
        machine.silent = silent;
        self.listeners.retain(|address, _| address.ip() != host);
        for connection in self.connections.values_mut() {
            for end in &mut connection.ends {
                if end.address.ip() == host {
                    end.gone = true;
                }
            }
        }
        if !silent {
            self.reset_all(host);
        }
    }

    /// Resets the connections of ended processes on `host`.
    fn reset_all(&mut self, host: IpAddr) {
        let of_host: Vec<(u64, usize)> = self
            .connections
            .iter()
            .flat_map(|(id, connection)| {
                let ends = connection.ends.iter().enumerate();
                ends.filter(|(_, end)| end.address.ip() == host && end.gone)
                    .map(|(side, _)| (*id, side))
            })
            .collect();
        for (connection, side) in of_host {
            self.send(connection, 1 - side, What::Reset);
        }
        self.sweep();
    }

    /// Deletes connections without an open end.
    fn sweep(&mut self) {
        self.connections
            .retain(|_, connection| connection.ends.iter().any(|end| !end.gone));
    }

    pub(super) fn open(&mut self, from: IpAddr, boot: u64, to: SocketAddr) -> u64 {
        let port = self.port(from);
        let connection = self.next_connection;
        self.next_connection += 1;
        self.figures.connections += 1;
        let mut accepting = End::new(to, 0);
        accepting.gone = true;
        let opening = End::new(SocketAddr::new(from, port), boot);
        self.connections.insert(
            connection,
            Connection {
                ends: [opening, accepting],
                opened: Opening::Asked,
                opener: None,
            },
        );
        self.send(connection, 1, What::Open);
        connection
    }

    pub(super) fn finish(&mut self, connection: u64, side: usize) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        let [here, _] = found.pair(side);
        if here.finished || here.reset || here.gone {
            return;
        }
        here.finished = true;
        self.segment(connection, side, Segment::Fin);
    }

    pub(super) fn close(&mut self, connection: u64, side: usize) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        let [here, _] = found.pair(side);
        if here.gone {
            return;
        }
        // Unread data is lost, and its sender gets a reset.
        let unread = !here.inbox.is_empty();
        here.inbox.clear();
        if unread {
            self.send(connection, 1 - side, What::Reset);
        } else {
            self.finish(connection, side);
        }
        if let Some(found) = self.connections.get_mut(&connection) {
            let [here, there] = found.pair(side);
            here.gone = true;
            here.reader = None;
            here.writer = None;
            if there.gone && (side == 1 || found.opened != Opening::Asked) {
                self.connections.remove(&connection);
            }
        }
    }

    /// Sends the next segment from the end `side`.
    pub(super) fn segment(&mut self, connection: u64, side: usize, segment: Segment) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        let [here, _] = found.pair(side);
        let number = here.sent;
        here.sent += 1;
        let from = here.address.ip();
        let boot = here.boot;
        let to = found.ends[1 - side].address;
        let copied = match &segment {
            Segment::Data(bytes) => {
                self.figures.bytes += bytes.len() as u64;
                let twice = self.weather.duplicate > 0
                    && is_peer_message(bytes)
                    && self.rng.chance(self.weather.duplicate);
                twice.then(|| bytes.clone())
            }
            Segment::Fin => None,
        };
        self.send(connection, 1 - side, What::Segment(number, segment));
        if let Some(bytes) = copied {
            // The duplicate uses its own connection, whose responses are ignored.
            self.figures.duplicated += 1;
            let ghost = self.open(from, boot, to);
            self.segment(ghost, 0, Segment::Data(bytes));
        }
    }

    /// Sends `what` to the end `side`.
    fn send(&mut self, connection: u64, side: usize, what: What) {
        let Some(found) = self.connections.get(&connection) else {
            return;
        };
        let to = found.ends[side].address.ip();
        let from = found.ends[1 - side].address.ip();
        let weather = &self.weather;
        let mut takes = weather.distance + self.rng.duration(weather.latency.0..=weather.latency.1);
        if !weather.extra.is_zero() {
            takes += self.rng.duration(Duration::ZERO..=weather.extra);
        }
        if weather.reorder > 0 && self.rng.chance(weather.reorder) {
            takes += self.rng.duration(Duration::ZERO..=weather.latency.1 * 20);
        }
        let mut loss = weather.loss;
        for machine in [from, to].iter().filter_map(|host| self.machines.get(host)) {
            takes += machine.extra;
            loss += machine.loss;
        }
        if loss > 0 && self.rng.chance(loss) {
            takes += self.rng.duration(RESEND.0..=RESEND.1);
            self.figures.lost += 1;
        }
        self.figures.segments += 1;
        let sequence = self.sequence;
        self.sequence += 1;
        self.under_way.push(Reverse(Parcel {
            at: self.now + takes,
            sequence,
            from,
            to,
            connection,
            side,
            what,
        }));
    }

    fn arrive(&mut self, parcel: Parcel) {
        let length = match &parcel.what {
            What::Segment(number, Segment::Data(bytes)) => (number << 32) | bytes.len() as u64,
            What::Segment(number, Segment::Fin) => number << 32,
            What::Open => 1 << 62,
            What::Opened => 2 << 62,
            What::Reset => 3 << 62,
        };
        let micros = u64::try_from(parcel.at.as_micros()).unwrap_or(u64::MAX);
        self.hash = mix(mix(mix(self.hash, micros), parcel.connection), length);
        if self.machine(parcel.to).silent {
            return;
        }
        let is_reset = parcel.side == 1 && self.machine(parcel.to).resetting > 0;
        match parcel.what {
            _ if is_reset => {
                self.resets(parcel.connection, 1);
                self.send(parcel.connection, 0, What::Reset);
            }
            What::Open => self.opens(parcel.connection),
            What::Opened => self.opened(parcel.connection),
            What::Segment(number, segment) => {
                self.receives(parcel.connection, parcel.side, number, segment);
            }
            What::Reset => self.resets(parcel.connection, parcel.side),
        }
    }

    fn opens(&mut self, connection: u64) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        let address = found.ends[1].address;
        let Some(waiting) = self.listeners.get_mut(&address) else {
            self.send(connection, 0, What::Reset);
            return;
        };
        found.ends[1].gone = false;
        found.ends[1].boot = waiting.boot;
        waiting.accepted.push_back(connection);
        self.wake.extend(waiting.waker.take());
        self.send(connection, 0, What::Opened);
        // Data may have arrived before the request to open the connection.
        self.take_in(connection, 1);
    }

    fn opened(&mut self, connection: u64) {
        if let Some(found) = self.connections.get_mut(&connection)
            && found.opened == Opening::Asked
        {
            found.opened = Opening::Open;
            self.wake.extend(found.opener.take());
        }
    }

    fn receives(&mut self, connection: u64, side: usize, number: u64, segment: Segment) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        let [here, _] = found.pair(side);
        if here.reset {
            return;
        }
        here.early.insert(number, segment);
        if here.gone {
            // The connection may not be accepted yet, because the request to open it is still in
            // flight.
            let early = side == 1 && here.boot == 0;
            let data = matches!(here.early.last_key_value(), Some((_, Segment::Data(_))));
            if !early && data {
                self.send(connection, 1 - side, What::Reset);
            }
            return;
        }
        self.take_in(connection, side);
    }

    /// Moves segments that are in order to the inbox.
    fn take_in(&mut self, connection: u64, side: usize) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        let [here, _] = found.pair(side);
        while let Some(segment) = here.early.remove(&here.expected) {
            here.expected += 1;
            match segment {
                Segment::Data(bytes) => here.inbox.push_back(bytes),
                Segment::Fin => here.ended = true,
            }
        }
        if here.ended || !here.inbox.is_empty() {
            self.wake.extend(here.reader.take());
        }
    }

    fn resets(&mut self, connection: u64, side: usize) {
        let Some(found) = self.connections.get_mut(&connection) else {
            return;
        };
        if found.opened == Opening::Asked && side == 0 {
            found.opened = Opening::Refused;
            self.wake.extend(found.opener.take());
        }
        let [here, _] = found.pair(side);
        here.reset = true;
        here.inbox.clear();
        here.early.clear();
        self.wake.extend(here.reader.take());
        self.wake.extend(here.writer.take());
    }
}

/// Returns true if `bytes` are the start of a message between members that may arrive twice.
fn is_peer_message(bytes: &[u8]) -> bool {
    const KINDS: [&[u8]; 4] = [b"append", b"vote", b"pre-vote", b"heartbeat"];
    bytes
        .strip_prefix(b"POST /peer/v1/")
        .is_some_and(|rest| KINDS.iter().any(|kind| rest.starts_with(kind)))
}
