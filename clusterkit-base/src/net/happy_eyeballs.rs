//! Connects to a name with several addresses, without waiting long for one that is silent (RFC
//! 8305).
//!
//! `localhost` needs that: Windows takes 2 s to refuse `::1` when the server listens on
//! `127.0.0.1`.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

/// The head start of an attempt before the next one begins.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The head start of an attempt on loopback, where a server accepts at once. The longer delay would
/// exceed the timeout of a heartbeat.
const LOOPBACK_DELAY: Duration = Duration::from_millis(10);

/// Returns the first connection that succeeds, or else the last error. Returns `None` without
/// addresses.
pub(super) async fn connect_to_any<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> Option<io::Result<T>> {
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = None;
    loop {
        let address = untried.next();
        attempts.extend(address.map(&connect));
        let delay = if address.is_some_and(|address| address.ip().is_loopback()) {
            LOOPBACK_DELAY
        } else {
            ATTEMPT_DELAY
        };
        tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some(Ok(connection)) => return Some(Ok(connection)),
                Some(Err(error)) => failure = Some(Err(error)),
                None => return failure,
            },
            () = async { sleep(delay).await }, if untried.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::clock;

    const SILENT: u16 = 1;
    const REFUSES: u16 = 2;

    /// Returns the address that has accepted, or the kind of the error, and the time until then in
    /// milliseconds.
    async fn connect(addresses: &[&str]) -> (Option<Result<String, io::ErrorKind>>, u128) {
        let addresses = addresses.iter().map(|address| address.parse().unwrap());
        let begun = clock::now();
        let connected = connect_to_any(addresses.collect(), |address| async move {
            match address.port() {
                SILENT => pending().await,
                REFUSES => Err(io::ErrorKind::ConnectionRefused.into()),
                _ => Ok(address.to_string()),
            }
        });
        let connected = connected
            .await
            .map(|result| result.map_err(|error| error.kind()));
        (connected, (clock::now() - begun).as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_delays_the_next_one_only_by_its_head_start() {
        for (addresses, millis) in [
            (["[::1]:1", "127.0.0.1:80"], 10),
            (["[2001:db8::1]:1", "192.0.2.1:80"], 250),
            (["[2001:db8::1]:2", "192.0.2.1:80"], 0),
        ] {
            let accepted = Some(Ok(addresses[1].to_owned()));
            assert_eq!(connect(&addresses).await, (accepted, millis));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_fails_when_all_its_addresses_have() {
        let refused = Some(Err(io::ErrorKind::ConnectionRefused));
        assert_eq!(connect(&["[::1]:2", "127.0.0.1:2"]).await, (refused, 0));
        assert_eq!(connect(&[]).await, (None, 0));
    }
}
