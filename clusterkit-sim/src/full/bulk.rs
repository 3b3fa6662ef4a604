//! [`Fault::Bulk`]: values so large that the nodes hold ballast for their write buffers, and the
//! check of that ballast.

use std::time::Duration;

use clusterkit_http::client::HttpRequest;

use super::status::wording;
use super::world::World;
use crate::coverage::Checker;
use crate::{Fault, Violation};

const VALUE_BYTES: usize = 100_000;

/// The capacity of a disk that has room for all ballast.
const ROOMY_BYTES: u64 = 10 << 30;

/// The free space that a disk has left when it fills up. Together with the space of the deleted
/// ballast, this looks like plenty.
const LEFT_BYTES: u64 = 8 << 20;

/// The prefix of the names of the write buffer's ballast files.
const BALLAST: &str = "replica.ballast.";

/// The time that a node is given to become idle, and to react to a full disk.
const REACTION: Duration = Duration::from_secs(5);

impl World {
    /// Returns the megabytes of [`Fault::Bulk`], if the run has it.
    pub(super) fn bulk(&self) -> Option<u32> {
        let mut faults = self.faults.faults().iter();
        faults.find_map(|scheduled| match scheduled.fault {
            Fault::Bulk { megabytes } => Some(megabytes),
            _ => None,
        })
    }

    pub(super) fn store_bulk(&mut self, megabytes: u32) -> Result<(), Violation> {
        for number in 0..megabytes as usize * 1_000_000 / VALUE_BYTES {
            let request = HttpRequest::post(format!("/kv/set?key=bulk-{number}"));
            let cluster = self.clusters().next();
            let status = self.send(cluster, request.body("x".repeat(VALUE_BYTES)))?;
            if status != Some(200) {
                self.note(format_args!("bulk: value {number} gets {status:?}"));
            }
        }
        Ok(())
    }

    /// Fills the write buffer of the first node, and then its disk. The node must delete all its
    /// ballast and report that in the status, although no client writes any more.
    pub(super) fn check_ballast(&mut self) -> Result<(), Violation> {
        let Some(megabytes) = self.bulk().filter(|_| self.shared.platform.is_none()) else {
            return Ok(());
        };
        let disk = self.nodes[0].disk.clone();
        let ballast = || {
            let names = disk.names_with_content().into_iter();
            names.filter(|name| name.starts_with(BALLAST)).count()
        };
        disk.allow_ballast();
        disk.full(Some(ROOMY_BYTES));
        self.store_bulk(megabytes)?;
        self.wait(REACTION)?;
        let held = ballast();
        self.note(format_args!("bulk: {held} ballast files"));
        if held == 0 {
            // The store of this run has a small write buffer, or none. If no run at all held
            // ballast, the planted bugs for ballast would be missed.
            return Ok(());
        }
        disk.full(Some(disk.used_bytes() + LEFT_BYTES));
        self.wait(REACTION)?;
        let checker = Checker::BallastIsSpent;
        let left = ballast();
        for (_, status) in self.statuses() {
            checker.ran();
            let told = wording(&status);
            if left > 0 || !told.contains("the disk has filled up") {
                let detail =
                    format!("{left} of {held} ballast files are left, and the status says {told}");
                return Err(Violation::new(checker.name(), detail, self.now));
            }
        }
        disk.full(Some(ROOMY_BYTES));
        Ok(())
    }
}
