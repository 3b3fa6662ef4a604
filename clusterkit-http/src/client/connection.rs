//! One client connection. The future of a request also drives the connection's I/O.
//!
//! hyper splits a connection into a sender and a driver future. This module polls the driver
//! together with the request, instead of spawning a task for it. So there is no task to manage, no
//! wake-up between tasks, and dropping a request closes its connection.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use clusterkit_base::net::{BoxStream, Destination, Expect, Network};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::{HttpError, HttpResponse};

pub(crate) type Message = hyper::Request<UnsyncBoxBody<Bytes, io::Error>>;

/// Maximum memory reserved for a body before it arrives.
const RESERVE_MAX_BYTES: usize = 1 << 20;

pub(super) struct Connection {
    sender: SendRequest<UnsyncBoxBody<Bytes, io::Error>>,
    driver: Driver,
}

/// The future that drives a connection's I/O. `None` after the connection has closed.
pub(super) struct Driver(Option<Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>>);

pub(super) enum SendFailure {
    /// No byte of the message was written. Returns the message, so that it can be sent again.
    Unsent(Box<Message>),
    Failed(HttpError),
}

impl Driver {
    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        if let Some(future) = &mut self.0
            && future.as_mut().poll(cx).is_ready()
        {
            self.0 = None;
        }
    }

    /// Runs `future` while driving the connection.
    pub(super) async fn with<F: Future>(&mut self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|cx| {
            self.step(cx);
            match future.as_mut().poll(cx) {
                Poll::Ready(output) => Poll::Ready(output),
                Poll::Pending => {
                    // The first poll of `future` may have given new work to the driver.
                    self.step(cx);
                    future.as_mut().poll(cx)
                }
            }
        })
        .await
    }
}

impl Connection {
    pub(super) async fn open(
        network: &dyn Network,
        address: &str,
        expect: Expect,
        wrap: fn(BoxStream) -> BoxStream,
    ) -> Result<Self, HttpError> {
        let (host, port) = split_address(address)?;
        let to = Destination { host, port, expect };
        // A network that authenticates peers has already checked the identity against `expect`.
        let (stream, _proof) = network
            .connect(&to)
            .await
            .map_err(|error| HttpError::unreachable(address, error))?;
        let (sender, driver) = http1::Builder::new()
            .handshake(TokioIo::new(wrap(stream)))
            .await
            .map_err(|error| HttpError::unreachable(address, error))?;
        Ok(Self {
            sender,
            driver: Driver(Some(Box::pin(driver.with_upgrades()))),
        })
    }

    pub(super) fn is_ready(&mut self) -> bool {
        self.driver.step(&mut Context::from_waker(Waker::noop()));
        self.driver.0.is_some() && self.sender.is_ready()
    }

    /// Sends `message` and returns the head of the response, with its body still unread.
    pub(super) async fn begin(
        &mut self,
        address: &str,
        message: Message,
    ) -> Result<hyper::Response<Incoming>, SendFailure> {
        let sent = self.sender.try_send_request(message);
        match self.driver.with(sent).await {
            Ok(response) => Ok(response),
            Err(mut refused) => Err(match refused.take_message() {
                Some(message) => SendFailure::Unsent(Box::new(message)),
                None => {
                    let error = refused.into_error();
                    SendFailure::Failed(if error.is_parse() {
                        HttpError::protocol(address, error)
                    } else {
                        HttpError::interrupted(address, error)
                    })
                }
            }),
        }
    }

    /// Sends `message` and reads the whole response, up to `limit` bytes of body.
    pub(super) async fn exchange(
        &mut self,
        address: &str,
        message: Message,
        limit: usize,
    ) -> Result<HttpResponse, SendFailure> {
        let head = self.begin(address, message).await?;
        self.finish(address, head, limit)
            .await
            .map_err(SendFailure::Failed)
    }

    /// Reads the body of `response`, up to `limit` bytes.
    pub(super) async fn finish(
        &mut self,
        address: &str,
        response: hyper::Response<Incoming>,
        limit: usize,
    ) -> Result<HttpResponse, HttpError> {
        let (head, mut body) = response.into_parts();
        let too_large = || HttpError::BodyTooLarge {
            address: address.to_owned(),
            limit_bytes: limit,
        };
        let announced = body.size_hint().lower();
        let announced = usize::try_from(announced).map_err(|_| too_large())?;
        if announced > limit {
            return Err(too_large());
        }
        let mut first: Option<Bytes> = None;
        let mut all = BytesMut::new();
        loop {
            let frame = self.driver.with(body.frame()).await;
            let data = match frame {
                None => break,
                Some(Err(error)) => return Err(HttpError::interrupted(address, error)),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => data,
                    Err(_trailers) => continue,
                },
            };
            let so_far = first.as_ref().map_or(all.len(), Bytes::len);
            if so_far + data.len() > limit {
                return Err(too_large());
            }
            if so_far == 0 {
                first = Some(data);
                continue;
            }
            if let Some(begun) = first.take() {
                all.reserve(announced.clamp(
                    begun.len() + data.len(),
                    RESERVE_MAX_BYTES.max(begun.len() + data.len()),
                ));
                all.extend_from_slice(&begun);
            }
            all.extend_from_slice(&data);
        }
        let body = first.unwrap_or_else(|| all.freeze());
        Ok(HttpResponse::new(head.status.as_u16(), head.headers, body))
    }

    #[cfg(feature = "tower")]
    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        self.driver.step(cx);
    }

    pub(super) fn into_driver(self) -> Driver {
        self.driver
    }
}

/// Splits `host:port`. An empty host means this machine.
pub(crate) fn split_address(address: &str) -> Result<(&str, u16), HttpError> {
    let refused = || HttpError::Invalid {
        field: "address",
        value: address.to_owned(),
        limit: "host:port",
    };
    let (host, port) = address.rsplit_once(':').ok_or_else(refused)?;
    let port = port.parse().map_err(|_| refused())?;
    let host = match host {
        "" => "127.0.0.1",
        bracketed if bracketed.starts_with('[') && bracketed.ends_with(']') => {
            &bracketed[1..bracketed.len() - 1]
        }
        bare if bare.contains(':') => return Err(refused()),
        bare => bare,
    };
    Ok((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_or_refused() {
        assert_eq!(split_address(":8080").unwrap(), ("127.0.0.1", 8080));
        assert_eq!(split_address("[::1]:8080").unwrap(), ("::1", 8080));
        assert_eq!(split_address("node-1:8080").unwrap(), ("node-1", 8080));
        for bad in ["", "8080", "::1:8080", "host:", "host:99999", "host:x"] {
            let error = split_address(bad).unwrap_err().to_string();
            assert_eq!(error, format!("address is `{bad}`, must be host:port"));
        }
    }
}
