//! Rewrites a backup of `kv` as if a cluster with fewer partitions had written it, so that the
//! restore splits those partitions. The rewritten backup also has balancer settings. The first
//! partition may be converted from the format of `OnDisk` to the format of `InMemory`, so that the
//! restore imports it.
//!
//! This module follows the manual's page "Storage and wire formats", and shares no code with the
//! product's reader.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use bytes::{Buf as _, BufMut as _, Bytes};
use clusterkit::load::Balancing;
use clusterkit_base::codec;
use clusterkit_examples::kv::Medium;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// The number of partitions in the rewritten backup. The partition count of every run is a multiple
/// of it.
const PARENTS: u64 = 2;

const HEADER_BYTES: usize = 25;
const PAGE_ENDS: u8 = 1;
const SNAPSHOT_ENDS: u8 = 2;

/// The first bytes of a page that does not belong to the default state.
const TAG: &[u8] = b"\xc1clusterkit-page";

pub(super) fn merge(
    directory: &Path,
    medium: Medium,
    balancing: Balancing,
) -> Result<(), Box<dyn Error>> {
    let read = |name: &str| fs::read(directory.join(name));
    let mut manifest: Value = serde_json::from_slice(&read("manifest.json")?)?;
    manifest["balancing"] = serde_json::to_value(balancing)?;
    let count = std::mem::replace(&mut manifest["settings"]["partition_count"], PARENTS.into());
    let count = count.as_u64().ok_or("the manifest has no count")?;
    let parent_of = |child| {
        if manifest["hash"]["reduce"] == "multiply_shift" {
            child * PARENTS / count
        } else {
            child % PARENTS
        }
    };
    let file = |partition| format!("partition-{partition:05}");
    let mut files = vec![
        (String::from("manifest.json"), manifest.to_string().into()),
        (String::from("custom-data"), read("custom-data")?),
    ];
    for parent in 0..PARENTS {
        let children = (0..count).filter(|child| parent_of(*child) == parent);
        let children: Result<Vec<_>, _> = children.map(|child| read(&file(child))).collect();
        files.push((file(parent), merged(&children?, medium, parent == 0)?));
    }
    let mut checksums = String::new();
    for (name, content) in files {
        for byte in Sha256::digest(&content) {
            write!(checksums, "{byte:02x}")?;
        }
        writeln!(checksums, "  {name}")?;
        fs::write(directory.join(name), content)?;
    }
    Ok(fs::write(directory.join("SHA256SUMS"), checksums)?)
}

/// Returns one snapshot with the records of all `children`, and the locks and request ids of the
/// first one.
fn merged(
    children: &[Vec<u8>],
    medium: Medium,
    may_convert: bool,
) -> Result<Vec<u8>, Box<dyn Error>> {
    let is_tagged = |page: &Vec<u8>| page.starts_with(TAG);
    let mut all: Vec<_> = pages(&children[0]).into_iter().filter(is_tagged).collect();
    let records = children.iter().flat_map(|child| pages(child));
    let records = records.filter(|page| !is_tagged(page));
    if medium == Medium::Database {
        match text_records(records.clone()).filter(|_| may_convert) {
            Some(values) => all.push(codec::encode("state", &values)?),
            None => all.extend(records),
        }
    } else {
        let mut values = BTreeMap::new();
        for page in records {
            values.append(&mut codec::decode::<BTreeMap<String, Bytes>>(
                "state", &page,
            )?);
        }
        all.push(codec::encode("state", &values)?);
    }
    let mut snapshot = children[0][..HEADER_BYTES].to_vec();
    for page in all {
        snapshot.put_u8(PAGE_ENDS);
        snapshot.put_u32(page.len().try_into()?);
        snapshot.extend(page);
    }
    snapshot.put_u8(SNAPSHOT_ENDS);
    snapshot.put_u32(0);
    Ok(snapshot)
}

/// Returns the records in `pages`, which have the format of `OnDisk`. Returns `None` if one of them
/// is an expiry record, whose key is not text.
fn text_records(pages: impl Iterator<Item = Vec<u8>>) -> Option<BTreeMap<String, Bytes>> {
    let mut values = BTreeMap::new();
    for page in pages {
        let mut rest = &page[1..];
        while !rest.is_empty() {
            let [key, value] = [(); 2].map(|()| {
                let length = rest.get_u32();
                rest.copy_to_bytes(length as usize)
            });
            values.insert(String::from_utf8(key.into()).ok()?, value);
        }
    }
    Some(values)
}

fn pages(snapshot: &[u8]) -> Vec<Vec<u8>> {
    let mut rest = &snapshot[HEADER_BYTES..];
    let mut page = Vec::new();
    let mut pages = Vec::new();
    while !rest.is_empty() {
        let kind = rest.get_u8();
        let length = rest.get_u32();
        page.extend(rest.copy_to_bytes(length as usize));
        if kind == PAGE_ENDS {
            pages.push(std::mem::take(&mut page));
        }
    }
    pages
}
