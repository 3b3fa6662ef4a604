//! [`Queue`]: the jobs of one partition, and what each command does to them.

use std::collections::{BTreeMap, VecDeque};

use clusterkit_replica::timers::Timers;
use clusterkit_replica::typed::{TypedAnswer, answer};
use clusterkit_replica::{State, UnixMillis, Write};
use serde::{Deserialize, Serialize};

use crate::sdk::{Job, Lease, Receipt};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) ready: VecDeque<Job>,
    /// The leased jobs, by the numbers of their leases.
    leased: BTreeMap<u64, Job>,
    expiries: Timers<u64>,
    leases: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Op {
    Enqueue(Job),
    Lease(Lease),
    Ack(Receipt),
    Expire(u64),
}

impl Queue {
    fn lease(&mut self, lease: &Lease, now: UnixMillis) -> Vec<(Job, Receipt)> {
        let until = UnixMillis(now.0.saturating_add(lease.timeout_ms));
        let jobs = self.ready.drain(..lease.max.min(self.ready.len()));
        let take = |job: Job| {
            self.leases += 1;
            self.expiries.set(self.leases, until);
            self.leased.insert(self.leases, job.clone());
            let receipt = Receipt(job.name.clone(), self.leases);
            (job, receipt)
        };
        jobs.map(take).collect()
    }

    fn end_lease(&mut self, number: u64) -> Option<Job> {
        self.expiries.cancel(&number);
        self.leased.remove(&number)
    }
}

impl State for Queue {
    type Op = Op;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Op>) -> TypedAnswer {
        match write.op {
            Op::Enqueue(job) => answer(job, |job| self.ready.push_back(job)),
            Op::Lease(lease) => answer(lease, |lease| self.lease(&lease, write.time)),
            Op::Ack(receipt) => answer(receipt, |Receipt(name, number)| {
                let is_leased = self.leased.get(&number).is_some_and(|job| job.name == name);
                is_leased && self.end_lease(number).is_some()
            }),
            Op::Expire(number) => {
                let job = self.end_lease(number);
                self.ready.extend(job);
                TypedAnswer::default()
            }
        }
    }

    fn is_delete(op: &Op) -> bool {
        matches!(op, Op::Ack(_))
    }

    fn next_timer(&self) -> Option<(UnixMillis, Op)> {
        let (time, number) = self.expiries.first()?;
        Some((time, Op::Expire(*number)))
    }
}
