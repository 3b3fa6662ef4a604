//! JSON schemas of the identifiers and timestamps, which are serialized as plain numbers and
//! strings.

use alloc::borrow::Cow;
use alloc::string::String;

use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::explain::PreviewId;
use crate::id::{
    ClusterId, DiskId, Epoch, EventSeq, LogIndex, NodeId, PartitionId, PlanId, RaftId, StageId,
};
use crate::time::UnixMillis;

macro_rules! written_as {
    ($($plain:ty: $($name:ident)+;)+) => {$($(
        impl JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                Cow::Borrowed(stringify!($name))
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                <$plain>::json_schema(generator)
            }
        }
    )+)+};
}

written_as! {
    String: ClusterId DiskId NodeId PreviewId;
    u32: PartitionId;
    u64: Epoch EventSeq LogIndex PlanId RaftId StageId UnixMillis;
}
