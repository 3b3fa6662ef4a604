//! The calls of a [`Replica`] that open its [change feed](crate::feed).

use crate::error::Error;
use crate::feed::{Cursor, Feed};
use crate::replica::Replica;
use crate::store::Store;

impl<S: Store> Replica<S> {
    /// Returns a cursor for all partitions, after every write that was acknowledged before this
    /// call.
    ///
    /// # Errors
    /// [`Error::TooOld`] when the primary of a partition has not responded within 5 s.
    /// [`Error::NotConfigured`] when there is no feed.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn cursor(&self) -> Result<Cursor, Error> {
        Box::pin(self.0.engine.feeds().current_cursor(self.0.state)).await
    }

    /// Returns the cursor for a text from [`Feed::bookmark`], or for the text of a [`Cursor`].
    ///
    /// # Errors
    /// [`Error::Invalid`] when the text is damaged. [`Error::CursorExpired`] when the cluster no
    /// longer keeps the cursor that it refers to, and [`Error::TooOld`] when a node that may have
    /// that cursor has not responded.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn resolve_bookmark(&self, bookmark: &str) -> Result<Cursor, Error> {
        Box::pin(self.0.engine.feeds().resolve_bookmark(bookmark)).await
    }

    /// Subscribes to the changes of this state after `cursor`, in the partitions that the cursor
    /// has. These partitions need no replica on this node. The changes of one partition come in the
    /// order of its log; partitions are not ordered among each other.
    ///
    /// # Errors
    /// [`Error::CursorExpired`]. [`Error::Invalid`] when `cursor` has no partition, or one that
    /// does not exist. [`Error::NotConfigured`] when there is no feed.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn feed(&self, cursor: Cursor) -> Result<Feed<S::Op, S::Answer>, Error> {
        Box::pin(self.0.engine.feeds().subscribe(self.0.state, cursor)).await
    }
}
