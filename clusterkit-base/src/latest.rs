//! [`Latest`]: a value that is replaced rarely, and read by many threads at once.

use std::ops::Deref;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

/// Holds the latest version of a value. Readers take no lock.
#[derive(Debug)]
pub struct Latest<T>(ArcSwap<T>);

impl<T> Latest<T> {
    /// Creates a cell with its first version.
    pub fn new(first: Arc<T>) -> Self {
        Self(ArcSwap::new(first))
    }

    /// Returns the current version for a short use. It changes no reference count, so readers do
    /// not slow each other down.
    #[inline]
    pub fn load(&self) -> Loaded<T> {
        Loaded(self.0.load())
    }

    /// Returns the current version, to keep.
    pub fn load_full(&self) -> Arc<T> {
        self.0.load_full()
    }

    /// Makes `next` the current version.
    pub fn store(&self, next: Arc<T>) {
        self.0.store(next);
    }
}

/// One version of a [`Latest`], which it keeps alive.
#[derive(Debug)]
pub struct Loaded<T>(Guard<Arc<T>>);

impl<T> Deref for Loaded<T> {
    type Target = Arc<T>;

    #[inline]
    fn deref(&self) -> &Arc<T> {
        &self.0
    }
}

impl<T> From<Arc<T>> for Loaded<T> {
    fn from(version: Arc<T>) -> Self {
        Self(Guard::from_inner(version))
    }
}
