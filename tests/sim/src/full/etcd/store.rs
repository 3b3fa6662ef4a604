//! [`Store`]: etcd's keys, revisions and history, without a network. `server.rs` serves it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::messages::{
    COMPARE_MOD, COMPARE_VALUE, Compare, DeleteRangeResponse, Event, KeyValue, NO_DELETE,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, SORT_BY_MOD, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchResponse,
};
use clusterkit_core::collections::SharedSort as _;

/// The data of one etcd cluster. A clone is a backup.
#[derive(Clone, Debug)]
pub(super) struct Store {
    pub(super) cluster_id: u64,
    revision: i64,
    keys: BTreeMap<Bytes, KeyValue>,
    /// The changes from the revision `compacted` on, in order.
    history: Vec<KeyValue>,
    compacted: i64,
}

impl Store {
    pub(super) const fn new(cluster_id: u64) -> Self {
        Self {
            cluster_id,
            revision: 1,
            keys: BTreeMap::new(),
            history: Vec::new(),
            compacted: 0,
        }
    }

    pub(super) const fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            revision: self.revision,
        }
    }

    /// Executes `txn`. All its changes share one revision, and a transaction that changes nothing
    /// adds no revision.
    pub(super) fn txn(&mut self, txn: &TxnRequest) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let operations = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let next = self.revision + 1;
        let responses = operations
            .iter()
            .map(|operation| self.execute(operation, next))
            .collect();
        TxnResponse {
            header: Some(self.header()),
            succeeded,
            responses,
        }
    }

    /// Discards the history before the current revision.
    pub(super) fn compact(&mut self) {
        self.compacted = self.revision;
        self.history
            .retain(|change| change.mod_revision >= self.compacted);
    }

    /// Returns what `watch` gets for the revisions from `from` on.
    pub(super) fn changes(&self, watch: &WatchCreateRequest, from: i64) -> WatchResponse {
        let mut response = WatchResponse {
            header: Some(self.header()),
            ..WatchResponse::default()
        };
        if from < self.compacted {
            response.canceled = true;
            response.compact_revision = self.compacted;
            return response;
        }
        let first = self
            .history
            .partition_point(|change| change.mod_revision < from);
        let changes = self.history[first..].iter().filter(|change| {
            is_within(&change.key, &watch.key, &watch.range_end)
                && (change.version > 0 || !watch.filters.contains(&NO_DELETE))
        });
        let events = changes.cloned().map(|kv| Event { kv: Some(kv) });
        response.events = events.collect();
        response
    }

    fn holds(&self, compare: &Compare) -> bool {
        let found = self.keys.get(&compare.key);
        let order = match (compare.target, found) {
            (COMPARE_VALUE, None) => return false,
            (COMPARE_VALUE, Some(found)) => Some(&found.value).cmp(&compare.value.as_ref()),
            (COMPARE_MOD, _) => {
                Some(found.map_or(0, |entry| entry.mod_revision)).cmp(&compare.mod_revision)
            }
            (target, _) => panic!("the model of etcd has no comparison of the target {target}"),
        };
        match compare.result {
            0 => order.is_eq(),
            1 => order.is_gt(),
            2 => order.is_lt(),
            _ => order.is_ne(),
        }
    }

    fn execute(&mut self, operation: &RequestOp, revision: i64) -> ResponseOp {
        let mut response = ResponseOp::default();
        if let Some(range) = &operation.range {
            let kvs = self.range(range);
            response.range = Some(RangeResponse { kvs });
        } else if let Some(put) = &operation.put {
            self.change(KeyValue {
                key: put.key.clone(),
                mod_revision: revision,
                version: self.keys.get(&put.key).map_or(0, |entry| entry.version) + 1,
                value: put.value.clone(),
            });
        } else if let Some(delete) = &operation.delete_range {
            let deleted = self.within(&delete.key, &delete.range_end);
            for kv in &deleted {
                self.change(KeyValue {
                    key: kv.key.clone(),
                    mod_revision: revision,
                    ..KeyValue::default()
                });
            }
            let prev_kvs = if delete.prev_kv { deleted } else { Vec::new() };
            response.delete_range = Some(DeleteRangeResponse { prev_kvs });
        }
        response
    }

    fn change(&mut self, kv: KeyValue) {
        match kv.version {
            0 => self.keys.remove(&kv.key),
            _ => self.keys.insert(kv.key.clone(), kv.clone()),
        };
        self.revision = kv.mod_revision;
        self.history.push(kv);
    }

    fn range(&self, range: &RangeRequest) -> Vec<KeyValue> {
        let mut kvs = self.within(&range.key, &range.range_end);
        kvs.retain(|entry| entry.mod_revision >= range.min_mod_revision);
        if range.sort_target == SORT_BY_MOD {
            kvs.order_by_key(|entry| entry.mod_revision);
        }
        if let Ok(limit @ 1..) = usize::try_from(range.limit) {
            kvs.truncate(limit);
        }
        kvs
    }

    fn within(&self, start: &Bytes, end: &Bytes) -> Vec<KeyValue> {
        let kvs = self.keys.range(start.clone()..).map(|(_, kv)| kv);
        let kvs = kvs.take_while(|entry| is_within(&entry.key, start, end));
        kvs.cloned().collect()
    }
}

/// Returns whether `key` is in the range from `start` to before `end`. Without an end, the range is
/// one key.
fn is_within(key: &Bytes, start: &Bytes, end: &Bytes) -> bool {
    if end.is_empty() {
        key == start
    } else {
        (start..end).contains(&key)
    }
}
