//! Tells the kinds of operations apart, so that `divergence` can blame and refuse one of them.

use clusterkit::id::PartitionId;
use clusterkit_base::codec::value;
use xxhash_rust::xxh3::xxh3_64;

use super::Machine;
use super::divergence::OpName;
use super::due::Due;
use super::operation::Operation;
use crate::protocol::checks::{Checked, OpKind};

impl Machine {
    /// Returns a text that changes with the build of the application. It covers the type names of
    /// the stores, because a test represents builds as different types in one executable.
    pub(crate) fn build_id(&self, executable_stamp: String) -> String {
        let stores = self.stores().map(|store| store.type_name());
        let build = stores.fold(executable_stamp, |build, store| build + store);
        format!("{:016x}", xxh3_64(build.as_bytes()))
    }

    /// Returns the kind of the operation `record` of `state`.
    pub(crate) fn kind(&self, state: usize, record: &[u8]) -> OpKind {
        self.kind_of_variant(state, value::variant(record))
    }

    fn kind_of_variant(&self, state: usize, variant: Option<&str>) -> OpKind {
        let variants = self.states[state].store.variants();
        let index = variants.iter().position(|name| Some(*name) == variant);
        OpKind {
            state: u16::try_from(state).unwrap_or(u16::MAX),
            variant: index.and_then(|index| u16::try_from(index).ok()),
        }
    }

    pub(crate) fn name_of(&self, kind: OpKind) -> OpName {
        let state = &self.states[usize::from(kind.state)];
        let variant = |index| state.store.variants()[usize::from(index)].to_owned();
        OpName {
            state: state.name.clone(),
            variant: kind.variant.map(variant),
        }
    }

    /// Returns `None` if this build has no such operation.
    pub(crate) fn kind_named(&self, name: &OpName) -> Option<OpKind> {
        let kind = self.kind_of_variant(self.index_of(&name.state).ok()?, name.variant.as_deref());
        if kind.variant.is_some() == name.variant.is_some() {
            Some(kind)
        } else {
            None
        }
    }

    /// Returns why the operation with these `bytes` is refused, if it is.
    pub(crate) fn refusal(&self, bytes: &[u8]) -> Option<String> {
        if !self.divergence.has_refusals() {
            return None;
        }
        let operation = Operation::decode(bytes);
        let kind = self.kind(self.index_of(operation.state).ok()?, operation.record);
        self.divergence.refusal(kind)
    }

    /// Asks the store of `state` for the effect of `due`, which it has just applied.
    pub(super) fn hash_effect(&self, partition: PartitionId, state: usize, due: &mut Due) {
        if due.is_checked() {
            let internals = self.states[state].store.internals();
            let is_eager = self.divergence.takes_eager_turn();
            due.effect = internals.effect(partition, due.position, is_eager);
        }
    }

    /// Returns the hashes that the replicas compare for the applied entry `due`.
    pub(crate) fn checked(&self, due: &Due) -> Option<Checked> {
        let state = due.state.filter(|_| due.is_checked())?;
        Some(due.checked(self.kind(state, due.record())))
    }
}
