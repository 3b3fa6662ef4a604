//! [`ApplicationCluster`]: a [`TestCluster`] whose nodes the application starts itself.

use std::any::Any;
use std::error::Error;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::FutureExt;

use super::{Start, TestCluster};
use crate::config::options::Options;
use crate::error::StartError;
use crate::node::ClusterKit;

/// One instance of an application: a node, and what runs on it. `clusterkit-replica` implements
/// this trait for `Replica`.
#[async_trait]
pub trait Application: Any + Send + Sync {
    /// Returns the node.
    fn node(&self) -> &ClusterKit;

    /// Shuts the node down, and releases whatever a restart in the same process needs, such as open
    /// files.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the shutdown of the node.
    async fn shutdown(&self) {
        self.node().shutdown().await;
    }

    /// Waits a moment until the replicas on this node have checked the writes so far. The default
    /// does nothing.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    async fn finish_checks(&self) {}
}

impl Application for ClusterKit {
    fn node(&self) -> &ClusterKit {
        self
    }
}

/// A [`TestCluster`] of instances of `A`, from [`TestCluster::start_application`]. It has all
/// methods of `TestCluster`.
#[derive(Debug)]
pub struct ApplicationCluster<A>(pub(super) TestCluster, PhantomData<A>);

impl TestCluster {
    /// Starts `count` instances of an application, and waits until the cluster is
    /// [`settled`](Self::settled).
    ///
    /// `start` gets the number of a node, from 1 on, and its options. It is called for each start
    /// of that node, so a restarted node has its services again.
    ///
    /// # Errors
    /// The first error of `start`: as [`StartError::Application`], unless it is a [`StartError`]
    /// itself.
    ///
    /// # Panics
    /// When the directory for temporary files cannot be used.
    pub async fn start_application<A, E, F>(
        count: usize,
        start: impl Fn(usize, Options) -> F + Send + Sync + 'static,
    ) -> Result<ApplicationCluster<A>, StartError>
    where
        A: Application,
        E: Into<Box<dyn Error + Send + Sync>>,
        F: Future<Output = Result<A, E>> + Send + 'static,
    {
        let start: Start = Arc::new(move |number, options| {
            let started = start(number, options).map(|started| match started {
                Ok(application) => Ok(Box::new(application) as Box<dyn Application>),
                Err(error) => Err(start_error(error.into())),
            });
            started.boxed()
        });
        let cluster = Self::form(count, start).await?;
        Ok(ApplicationCluster(cluster, PhantomData))
    }
}

fn start_error(error: Box<dyn Error + Send + Sync>) -> StartError {
    let error = error.downcast::<StartError>();
    error.map_or_else(StartError::Application, |error| *error)
}

impl<A: Application> ApplicationCluster<A> {
    /// Returns the instance on the node with this number, from 1 on.
    ///
    /// # Panics
    /// When the node is not running.
    #[must_use]
    pub fn application(&self, number: usize) -> &A {
        let instance: &dyn Any = self.0.instance(number);
        let instance = instance.downcast_ref();
        instance.expect("invariant: `start` returns an `A`")
    }
}

impl<A> Deref for ApplicationCluster<A> {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.0
    }
}

impl<A> DerefMut for ApplicationCluster<A> {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.0
    }
}
