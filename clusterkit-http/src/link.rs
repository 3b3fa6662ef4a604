//! [`Link`]: an upgraded connection that repeats one request with different bodies, without per-request HTTP overhead.
//!
//! The client sends the request once, without a body and with the header `upgrade: clusterkit-link-1`. After the 101
//! response, it sends one body at a time and waits for the response. Each frame has a six-byte header: the status (2
//! bytes, 0 for a request) and the length (4 bytes), both big-endian.
//!
//! `server/service/linked.rs` and `transport/linked.rs` are the two ends.

use std::io;

use bytes::{Buf, BufMut, Bytes};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

/// The value of the header `upgrade`.
pub(crate) const PROTOCOL: &str = "clusterkit-link-1";

/// Maximum memory reserved for a body before it arrives.
const RESERVE_MAX_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct Link(BufReader<TokioIo<Upgraded>>);

impl Link {
    pub(crate) fn new(upgraded: Upgraded) -> Self {
        Self(BufReader::new(TokioIo::new(upgraded)))
    }

    pub(crate) async fn write(&mut self, status: u16, body: &[u8]) -> io::Result<()> {
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        let mut head = [0; 6];
        head[..2].copy_from_slice(&status.to_be_bytes());
        head[2..].copy_from_slice(&length.to_be_bytes());
        let mut all = Buf::chain(&head[..], body);
        self.0.write_all_buf(&mut all).await?;
        self.0.flush().await
    }

    /// Reads the status and the length of the next body.
    pub(crate) async fn read_head(&mut self) -> io::Result<(u16, usize)> {
        Ok((self.0.read_u16().await?, self.0.read_u32().await? as usize))
    }

    /// Reads a body of `length` bytes. Fails when `has_room` refuses the number of bytes that have arrived.
    pub(crate) async fn read_body(
        &mut self,
        length: usize,
        mut has_room: impl FnMut(usize) -> bool,
    ) -> io::Result<Bytes> {
        let mut body = Vec::with_capacity(length.min(RESERVE_MAX_BYTES));
        while body.len() < length {
            let left = length - body.len();
            if self.0.read_buf(&mut (&mut body).limit(left)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if !has_room(body.len()) {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
        }
        Ok(body.into())
    }

    /// Reads and drops `length` bytes.
    pub(crate) async fn skip(&mut self, length: usize) -> io::Result<u64> {
        let mut body = (&mut self.0).take(length as u64);
        tokio::io::copy_buf(&mut body, &mut tokio::io::sink()).await
    }

    /// Waits until the other end closes the connection or sends out of turn.
    pub(crate) async fn broken(&mut self) {
        // An error means the same.
        let _ = self.0.fill_buf().await;
    }
}
