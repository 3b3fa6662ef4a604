//! [`Transaction`]: the commands between `MULTI` and `EXEC`. They stay in the connection's memory
//! until `EXEC`, and then enter one operation together, so every replica applies all of them or
//! none.

use super::command::cross_slot;
use super::protocol::Reply;
use super::slots::Route;
use super::state::Command;

/// The largest transaction. A transaction shares one operation, whose limit is 8 MiB, with the
/// other requests of its round.
const TRANSACTION_MAX_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub(super) struct Transaction {
    /// `None` until a command has a key.
    pub(super) route: Option<Route>,
    pub(super) commands: Vec<Command>,
    /// One element for each request: `None` for one of `commands`, or a reply that needs no data.
    pub(super) replies: Vec<Option<Reply>>,
    /// The size of the requests.
    bytes: u64,
}

impl Transaction {
    pub(super) fn add_command(
        &mut self,
        route: Route,
        command: Command,
        bytes: u64,
    ) -> Result<(), Reply> {
        if self.route.get_or_insert(route).slot != route.slot {
            return Err(cross_slot());
        }
        self.reserve(bytes)?;
        self.commands.push(command);
        self.replies.push(None);
        Ok(())
    }

    pub(super) fn add_reply(&mut self, reply: Reply, bytes: u64) -> Result<(), Reply> {
        self.reserve(bytes)?;
        self.replies.push(Some(reply));
        Ok(())
    }

    fn reserve(&mut self, bytes: u64) -> Result<(), Reply> {
        self.bytes += bytes;
        if self.bytes > TRANSACTION_MAX_BYTES {
            return Err(Reply::error(format!(
                "the transaction has {} bytes, must have at most {TRANSACTION_MAX_BYTES}",
                self.bytes
            )));
        }
        Ok(())
    }
}
