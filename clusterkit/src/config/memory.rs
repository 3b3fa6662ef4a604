//! [`MemoryBudget`]: divides the memory of the process among the pools of a node. The manual's page
//! "Limits" has the table.

use std::path::Path;

use crate::config::files::read_file;

/// The memory that the process may use, in bytes. The default has no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryBudget(pub(crate) Option<usize>);

/// Memory that grows with the load, or with a fault of another node.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::exhaustive_enums, reason = "internal")]
pub enum Pool {
    /// The bodies of requests.
    Bodies,
    /// The write buffer and the cache of one store.
    Store,
    /// The remembered request ids.
    RequestIds,
    /// The operations in flight. Partitions that wait for an unresponsive peer get a second budget
    /// of the same size.
    Writes,
    /// The entries that wait for a blocking store.
    Backlog,
    /// The pages of the snapshots that are being sent.
    Snapshots,
    /// The tails of all logs.
    Tails,
    /// The tails of all logs, while a member is away that may return with its data.
    LongTails,
    /// The entries that a replica which has halted or is catching up has yet to apply.
    Retained,
    /// How much the WAL may grow between two compactions. Its pages in the page cache count against
    /// a container's limit.
    Wal,
}

impl MemoryBudget {
    /// Returns the size of `pool`, in bytes.
    #[must_use]
    #[rustfmt::skip]
    pub fn share(self, pool: Pool) -> usize {
        // The minimum sizes leave room for the largest operation.
        let (divisor, min, max) = match pool {
            Pool::Bodies     => (8,  32 << 20, 512 << 20),
            Pool::Store      => (8,  4 << 10,  64 << 20),
            Pool::RequestIds => (8,  1 << 20,  512 << 20),
            Pool::Writes     => (16, 9 << 20,  64 << 20),
            Pool::Backlog    => (16, 1 << 20,  32 << 20),
            Pool::Snapshots  => (16, 1 << 20,  32 << 20),
            Pool::Tails      => (16, 0,        64 << 20),
            Pool::LongTails  => (8,  0,        256 << 20),
            Pool::Retained   => (8,  9 << 20,  256 << 20),
            Pool::Wal        => (2,  0,        usize::MAX),
        };
        self.0.map_or(max, |bytes| (bytes / divisor).clamp(min, max))
    }

    /// Returns the limit of the container or service in which this process runs.
    pub(crate) fn of_cgroup() -> Self {
        let read = |file: &Path| String::from_utf8(read_file(file).ok()?).ok();
        Self(cgroup_limit(read))
    }
}

/// Returns the lowest memory limit of the cgroup of this process and its ancestors, in version 1
/// or 2.
fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        // On Fargate, only `memory.stat` has the limit of the task.
        let (root, files) = match controllers {
            "" => ("/sys/fs/cgroup", ["memory.max", "memory.high"]),
            "memory" => (
                "/sys/fs/cgroup/memory",
                ["memory.limit_in_bytes", "memory.stat"],
            ),
            _ => return None,
        };
        // A container may see its own group as the root, whatever the line says.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let paths =
            groups.flat_map(|group| files.map(|file| Path::new(root).join(group).join(file)));
        let limit_in = |text: String| {
            let mut lines = text.lines();
            lines.find_map(|line| {
                line.trim_prefix("hierarchical_memory_limit ")
                    .parse::<usize>()
                    .ok()
            })
        };
        paths
            .filter_map(|path| read(&path))
            .filter_map(limit_in)
            .min()
    };
    groups.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<usize> {
        cgroup_limit(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => Some(
                files
                    .iter()
                    .find(|file| Path::new(file.0) == path)?
                    .1
                    .into(),
            ),
            Err(_) => Some(groups.into()),
        })
    }

    #[test]
    fn the_lowest_limit_of_the_cgroups_applies() {
        assert_eq!(limit("0::/\n", &[("memory.max", "256\n")]), Some(256));
        assert_eq!(limit("0::/\n", &[("memory.max", "max\n")]), None);
        let service = [("a/memory.max", "7"), ("a/b/memory.max", "9")];
        assert_eq!(limit("0::/a/b\n", &service), Some(7));
        let throttled = [("memory.max", "9\n"), ("memory.high", "6\n")];
        assert_eq!(limit("0::/\n", &throttled), Some(6));
        let fargate = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            (
                "memory/memory.stat",
                "cache 1\nhierarchical_memory_limit 512\n",
            ),
        ];
        assert_eq!(limit("2:memory:/ecs/1\n", &fargate), Some(512));
        let version_1 = [("memory/memory.limit_in_bytes", "5")];
        assert_eq!(limit("3:cpu:/x\n2:memory:/docker/1\n", &version_1), Some(5));
    }
}
