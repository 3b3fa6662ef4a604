//! The view that this node publishes: the applied state and the current leader.
//!
//! The state machine updates the view after every batch, and `clusterkit-raft` also updates it when
//! the metrics of Raft change. This module also decides when this node may act as the leader.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use clusterkit_core::control::{Leadership, View};
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::hash::CustomHash;
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::topology::Topology;
use tokio::sync::watch;

use crate::clock::Clock;
use crate::latest::{Latest, Loaded};

type Subjects = BTreeMap<Option<String>, watch::Sender<()>>;

/// Publishes the current view to any number of receivers.
#[derive(Debug)]
pub struct ViewCell {
    /// The member whose topology is published.
    this: AtomicU64,
    /// The current view, for lock-free reads. Invariant: it is never older than the view in
    /// `sender`.
    newest: Latest<View>,
    /// The topology of `newest`, for lookups, whose results must not keep a whole state alive.
    /// Invariant: it is never older than that view.
    topology: Latest<Topology>,
    sender: watch::Sender<Arc<View>>,
    /// The tasks that wait for a change of the cluster, grouped by the key of custom data that they
    /// also watch.
    subjects: Mutex<Subjects>,
    /// Whether the next state differs in more than custom data, so that it must wake every waiting
    /// task.
    wakes_all: AtomicBool,
    committed: AtomicU64,
    role: Mutex<Role>,
    /// A leader that Raft does not report yet. Takes precedence until `role` has caught up.
    early: Mutex<Role>,
    clock: Arc<dyn Clock>,
    /// The custom hash function for the topology. The state records only the identity of that hash.
    key_hasher: OnceLock<CustomHash>,
}

/// The leadership that Raft reports. This node may not be ready to act as the leader yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The leader, if one is known.
    pub leader: Option<RaftId>,
    /// The term of that leader.
    pub term: u64,
    /// Set while this node is the leader. It acts as the leader only after it has applied this log
    /// index, so that its decisions include everything that the previous leader committed.
    pub ready_at: Option<u64>,
}

impl ViewCell {
    /// Publishes `state` as the first view of the member `this`.
    pub fn new(this: RaftId, state: Arc<ClusterState>, clock: Arc<dyn Clock>) -> Self {
        let view = View {
            version: 1,
            topology: Arc::new(state.topology(this)),
            applied: state.applied(),
            committed: state.applied(),
            plans: PlanHistory::starting_after(state.applied()),
            state,
            leadership: Leadership::default(),
        };
        let view = Arc::new(view);
        Self {
            this: AtomicU64::new(this.0),
            newest: Latest::new(Arc::clone(&view)),
            topology: Latest::new(Arc::clone(&view.topology)),
            sender: watch::Sender::new(view),
            subjects: Mutex::default(),
            wakes_all: AtomicBool::new(true),
            committed: AtomicU64::new(0),
            role: Mutex::default(),
            early: Mutex::default(),
            clock,
            key_hasher: OnceLock::new(),
        }
    }

    /// Returns the current view.
    pub fn current(&self) -> Arc<View> {
        self.newest.load_full()
    }

    /// Returns the current view for a short use, without changing its reference count.
    #[inline]
    pub fn load(&self) -> Loaded<View> {
        self.newest.load()
    }

    /// Calls `read` with the current view, without cloning it.
    pub fn read<T>(&self, read: impl FnOnce(&View) -> T) -> T {
        read(&self.newest.load())
    }

    /// Returns the current topology, without changing its reference count.
    #[inline]
    pub fn topology(&self) -> Loaded<Topology> {
        self.topology.load()
    }

    /// Returns a receiver of all later views.
    pub fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.sender.subscribe()
    }

    /// Waits for a view with a version above `after`.
    pub async fn changed(&self, after: u64) -> Arc<View> {
        let mut views = self.subscribe();
        let found = views.wait_for(|view| view.version > after).await;
        Arc::clone(&found.expect("invariant: the sender lives as long as `self`"))
    }

    /// Like [`Self::changed`], but is not woken by changes of custom data, except by changes of
    /// `key`.
    pub async fn changed_for(&self, after: u64, key: Option<&str>) -> Arc<View> {
        let mut woken = self
            .lock_subjects()
            .entry(key.map(String::from))
            .or_default()
            .subscribe();
        // The sender is kept while it has a receiver.
        let _ = woken
            .wait_for(|()| self.read(|view| view.version > after))
            .await;
        self.current()
    }

    /// Records that the next published state must wake every waiting task.
    pub fn wake_all_next(&self) {
        self.wakes_all.store(true, Ordering::Relaxed);
    }

    fn lock_subjects(&self) -> MutexGuard<'_, Subjects> {
        self.subjects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_subjects(&self, before: &View, after: &View) {
        let wakes_all = Arc::ptr_eq(&before.state, &after.state)
            || self.wakes_all.swap(false, Ordering::Relaxed)
            || before.leadership != after.leadership
            || before.state.epoch() != after.state.epoch()
            || before.state.last_event() != after.state.last_event();
        self.lock_subjects().retain(|key, waiting| {
            let version = |view: &View| Some(view.state.data(key.as_deref()?)?.version);
            if wakes_all || version(before) != version(after) {
                waiting.send_replace(());
            }
            !waiting.is_closed()
        });
    }

    /// Publishes the topology as the member `this` sees it.
    pub fn set_member(&self, this: RaftId) {
        self.publish(|view| {
            self.this.store(this.0, Ordering::Relaxed);
            view.topology = self.with_key_hasher(view.state.topology(this));
            true
        });
    }

    /// Sets the custom hash function of the current topology and of all later ones.
    pub fn set_key_hasher(&self, own: CustomHash) {
        self.key_hasher.get_or_init(|| own);
        self.publish(|view| {
            view.topology = self.with_key_hasher(Topology::clone(&view.topology));
            true
        });
    }

    fn with_key_hasher(&self, topology: Topology) -> Arc<Topology> {
        Arc::new(match self.key_hasher.get() {
            Some(own) => topology.with_key_hasher(*own),
            None => topology,
        })
    }

    /// Publishes `state` and `role` in one view, if either changed. Calls must not overlap.
    pub fn publish_both(&self, state: &Arc<ClusterState>, plans: &PlanHistory, role: Role) {
        *self.lock_role() = role;
        if self.read(|view| Arc::ptr_eq(&view.state, state)) {
            self.publish(|_| false);
        } else {
            self.publish_state(state, plans, state.applied().0);
        }
    }

    /// Publishes `state`, in which the log is applied up to the index `applied`.
    pub fn publish_state(&self, state: &Arc<ClusterState>, plans: &PlanHistory, applied: u64) {
        self.publish(|view| {
            let same = view.state.epoch() == state.epoch()
                && view.state.cluster() == state.cluster()
                && view.state.applied() <= state.applied();
            if !same {
                let this = RaftId(self.this.load(Ordering::Relaxed));
                let next = state.topology_after(&view.state, &view.topology, this);
                view.topology = self.with_key_hasher(next);
            }
            view.state = Arc::clone(state);
            view.plans = plans.clone();
            view.applied = LogIndex(applied);
            true
        });
    }

    /// Publishes `role`, if the leadership changed.
    pub fn publish_role(&self, role: Role) {
        *self.lock_role() = role;
        if role == Role::default() {
            *self.lock_early() = role;
        }
        self.publish(|_| false);
    }

    /// Publishes that another member leads in `term`. Raft reports that only after an fsync, which
    /// may hang.
    pub fn publish_early(&self, leader: RaftId, term: u64) {
        let known = self.read(|view| (view.leadership.term, view.leadership.leader.is_some()));
        if known < (term, true) {
            *self.lock_early() = Role {
                leader: Some(leader),
                term,
                ready_at: None,
            };
            self.publish(|_| false);
        }
    }

    fn lock_early(&self) -> MutexGuard<'_, Role> {
        self.early.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the log is committed up to `index`. The next view contains it.
    pub fn note_committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::Relaxed);
    }

    fn lock_role(&self) -> MutexGuard<'_, Role> {
        self.role.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, change: impl FnOnce(&mut View) -> bool) {
        self.sender.send_if_modified(|current| {
            let mut next = View::clone(current);
            let changed = change(&mut next);
            let role = *self.lock_role();
            let early = *self.lock_early();
            let is_ahead =
                (early.term, early.leader.is_some()) > (role.term, role.leader.is_some());
            let role = if is_ahead { early } else { role };
            let is_leader = role.ready_at.is_some_and(|ready| next.applied.0 >= ready);
            let known = &mut next.leadership;
            let moved = known.leader != role.leader
                || known.is_leader != is_leader
                || known.term != role.term;
            if moved {
                *known = Leadership {
                    leader: role.leader,
                    is_leader,
                    term: role.term,
                    since: self.clock.wall(),
                };
            }
            if !changed && !moved {
                return false;
            }
            let committed = self.committed.load(Ordering::Relaxed).max(next.applied.0);
            next.committed = LogIndex(committed);
            next.version += 1;
            let before = std::mem::replace(current, Arc::new(next));
            if !Arc::ptr_eq(&before.topology, &current.topology) {
                self.topology.store(Arc::clone(&current.topology));
            }
            self.newest.store(Arc::clone(current));
            self.wake_subjects(&before, current);
            true
        });
    }
}
