//! All kinds of faults. Each is one readable line that can be parsed again.
//!
//! A fault includes its duration, so a schedule stays valid when other faults are removed from it.
//! Nodes are given by their number in the run.

use std::fmt;
use std::time::Duration;

use clusterkit_core::pause::Work;

use super::MalformedSchedule;

use super::Unsynced;

/// One side of a network partition ([`Fault::Cut`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_enums, reason = "a node or a zone")]
pub enum Side {
    /// The node with this number.
    Node(u32),
    /// All nodes in this zone.
    Zone(u32),
}

/// A field of a fault as text.
trait Field: Sized {
    fn write(&self) -> String;
    fn read(text: &str) -> Option<Self>;
}

macro_rules! plain_fields {
    ($($kind:ty),*) => {
        $(impl Field for $kind {
            fn write(&self) -> String {
                self.to_string()
            }

            fn read(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        })*
    };
}

plain_fields!(u32, u64, i32, bool);

impl Field for Duration {
    fn write(&self) -> String {
        let seconds = self.as_secs();
        let micros = self.subsec_micros();
        let text = format!("{seconds}.{micros:06}");
        let short = text.trim_end_matches('0').trim_end_matches('.');
        format!("{short}s")
    }

    fn read(text: &str) -> Option<Self> {
        let text = text.strip_suffix('s')?;
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        if fraction.len() > 6 || !is_digits(fraction) || !is_digits(seconds) {
            return None;
        }
        let micros: u32 = format!("{fraction:0<6}").parse().ok()?;
        Some(Self::new(seconds.parse().ok()?, micros * 1_000))
    }
}

impl Field for Side {
    fn write(&self) -> String {
        match self {
            Self::Node(number) => format!("n{number}"),
            Self::Zone(number) => format!("z{number}"),
        }
    }

    fn read(text: &str) -> Option<Self> {
        match text.split_at_checked(1)? {
            ("n", number) => Some(Self::Node(number.parse().ok()?)),
            ("z", number) => Some(Self::Zone(number.parse().ok()?)),
            _ => None,
        }
    }
}

impl Field for Work {
    fn write(&self) -> String {
        self.to_string()
    }

    fn read(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Field for Unsynced {
    fn write(&self) -> String {
        let text = match self {
            Self::Kept => "kept",
            Self::Lost => "lost",
            Self::Torn => "torn",
        };
        String::from(text)
    }

    fn read(text: &str) -> Option<Self> {
        match text {
            "kept" => Some(Self::Kept),
            "lost" => Some(Self::Lost),
            "torn" => Some(Self::Torn),
            _ => None,
        }
    }
}

/// Writes node numbers as `1,4,7`.
impl Field for Vec<u32> {
    fn write(&self) -> String {
        let numbers: Vec<String> = self.iter().map(ToString::to_string).collect();
        numbers.join(",")
    }

    fn read(text: &str) -> Option<Self> {
        text.split(',').map(|number| number.parse().ok()).collect()
    }
}

macro_rules! faults {
    ($($(#[$doc:meta])* $kind:ident = $verb:literal {
        $($(#[$field_doc:meta])* $field:ident: $type:ty,)*
    })*) => {
        /// A fault, or a command of an operator.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Fault {
            $($(#[$doc])* $kind { $($(#[$field_doc])* $field: $type,)* },)*
        }

        /// The kinds of [`Fault`], without their fields.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum FaultKind {
            $($(#[$doc])* $kind,)*
        }

        impl FaultKind {
            /// Every kind there is.
            pub const ALL: &'static [Self] = &[$(Self::$kind,)*];

            /// Returns its name in a schedule.
            #[must_use]
            pub const fn verb(self) -> &'static str {
                match self {
                    $(Self::$kind => $verb,)*
                }
            }
        }

        impl Fault {
            /// Returns its kind.
            #[must_use]
            pub const fn kind(&self) -> FaultKind {
                match self {
                    $(Self::$kind { .. } => FaultKind::$kind,)*
                }
            }

            /// Returns the name and the text of each field.
            fn fields(&self) -> Vec<(&'static str, String)> {
                match self {
                    $(Self::$kind { $($field,)* } => {
                        vec![$((stringify!($field), Field::write($field)),)*]
                    })*
                }
            }

            /// Returns the fault with these fields, or `None` if a field is missing or invalid.
            fn of(verb: &str, text: impl Fn(&str) -> Option<String>) -> Option<Self> {
                // Kinds without fields do not use `text`.
                let _ = &text;
                match verb {
                    $($verb => Some(Self::$kind {
                        $($field: Field::read(&text(stringify!($field))?)?,)*
                    }),)*
                    _ => None,
                }
            }
        }
    };
}

faults! {
    /// Messages are lost anywhere in the network.
    Loss = "loss" {
        /// Share of lost messages, per thousand.
        permille: u32,
        /// Duration.
        lasts: Duration,
    }
    /// Messages take longer anywhere in the network.
    Delay = "delay" {
        /// Longest additional delay. Each message has its own.
        extra: Duration,
        /// Duration.
        lasts: Duration,
    }
    /// Messages overtake each other.
    Reorder = "reorder" {
        /// Share of delayed messages, per thousand.
        permille: u32,
        /// Duration.
        lasts: Duration,
    }
    /// Messages arrive twice.
    Duplicate = "duplicate" {
        /// Share of duplicated messages, per thousand.
        permille: u32,
        /// Duration.
        lasts: Duration,
    }
    /// A network partition: no message passes from one side to the other.
    Cut = "cut" {
        /// The side that sends.
        from: Side,
        /// The side that receives.
        to: Side,
        /// Whether the other direction is cut, too.
        both: bool,
        /// Duration.
        lasts: Duration,
    }
    /// A process crashes and restarts on its disk.
    Crash = "crash" {
        /// The node.
        node: u32,
        /// Effect on unsynced writes.
        unsynced: Unsynced,
        /// 0 to crash at once, otherwise the number of disk operations until the crash.
        operation: u64,
        /// Time until the process starts again.
        lasts: Duration,
    }
    /// Many processes crash at once and restart.
    CrashMany = "crash-many" {
        /// The nodes.
        nodes: Vec<u32>,
        /// Time until the processes start again.
        lasts: Duration,
    }
    /// A process shuts down gracefully and restarts.
    Restart = "restart" {
        /// The node.
        node: u32,
        /// Whether the next process runs an older build with a lower feature level.
        older: bool,
        /// Time until the process starts again.
        lasts: Duration,
    }
    /// Some or all processes are told to shut down at the same moment, and start again.
    StopMany = "stop-many" {
        /// The nodes.
        nodes: Vec<u32>,
        /// Time until the processes start again.
        lasts: Duration,
    }
    /// A process crashes and its disk is lost. It restarts on an empty disk.
    Wipe = "wipe" {
        /// The node.
        node: u32,
        /// Time until the process starts again.
        lasts: Duration,
    }
    /// Processes crash and restart at new addresses.
    Readdress = "readdress" {
        /// The nodes.
        nodes: Vec<u32>,
        /// Time until the processes start again.
        lasts: Duration,
    }
    /// The data directory of a node is copied to another machine, and a process starts on the copy.
    CopyDirectory = "copy-directory" {
        /// The node.
        node: u32,
        /// Whether the process of the node crashes at the same moment. It starts again while the
        /// copy still runs.
        down: bool,
        /// Time until the machine with the copy is lost permanently.
        lasts: Duration,
    }
    /// A process crashes and its application loses its store, but not the data directory of the
    /// node.
    LoseStore = "lose-store" {
        /// The node.
        node: u32,
        /// Whether the processes of all other nodes crash, too.
        all: bool,
        /// Time until the processes start again.
        lasts: Duration,
    }
    /// A process crashes, and an old backup replaces the store of its application.
    OldStore = "old-store" {
        /// The node.
        node: u32,
        /// Age of the backup.
        age: Duration,
        /// Whether the processes of all other nodes crash, too.
        all: bool,
        /// Time until the processes start again.
        lasts: Duration,
    }
    /// A process crashes, and a copy of another node's store replaces the store of its application.
    ForeignStore = "foreign-store" {
        /// The node.
        node: u32,
        /// The node whose store is copied.
        of: u32,
        /// Whether the processes of all other nodes crash, too.
        all: bool,
        /// Time until the processes start again.
        lasts: Duration,
    }
    /// An application reports that its replica of a partition is lost.
    LoseCopy = "lose-copy" {
        /// The node.
        node: u32,
        /// Number of the partition, modulo the number of partitions.
        partition: u32,
    }
    /// Every sync of a disk takes longer.
    SlowDisk = "slow-disk" {
        /// The node.
        node: u32,
        /// Longest additional time.
        extra: Duration,
        /// Duration.
        lasts: Duration,
    }
    /// Every sync of a disk hangs until the fault ends.
    HungDisk = "hung-disk" {
        /// The node.
        node: u32,
        /// Duration.
        lasts: Duration,
    }
    /// A machine is suspended. Its wall clock counts that time, and its monotonic clock does not.
    Suspend = "suspend" {
        /// The node.
        node: u32,
        /// Duration.
        lasts: Duration,
    }
    /// DNS resolution fails on the nodes. In a run with this fault, they advertise host names.
    DnsOutage = "dns-outage" {
        /// Duration.
        lasts: Duration,
    }
    /// A process crashes, and an old backup replaces its whole data directory, as from a volume
    /// snapshot.
    RestoreDirectory = "restore-directory" {
        /// The node.
        node: u32,
        /// Age of the backup.
        age: Duration,
        /// Time until the process starts again.
        lasts: Duration,
    }
    /// A disk is full.
    FullDisk = "full-disk" {
        /// The node.
        node: u32,
        /// Duration.
        lasts: Duration,
    }
    /// A process is paused and then continues.
    Pause = "pause" {
        /// The node.
        node: u32,
        /// Duration.
        lasts: Duration,
    }
    /// A monotonic clock runs too fast, or too slow if `ppm` is negative.
    Drift = "drift" {
        /// The node.
        node: u32,
        /// Drift in parts per million.
        ppm: i32,
        /// Duration.
        lasts: Duration,
    }
    /// The leader loses its leadership.
    Depose = "depose" {
        /// Shortest time without a leader.
        lasts: Duration,
    }
    /// A new node joins.
    Join = "join" {
        /// Its number, which no node has had.
        node: u32,
    }
    /// An operator drains a node, or cancels that.
    Drain = "drain" {
        /// The node.
        node: u32,
        /// True to drain, false to cancel.
        on: bool,
        /// Whether the node leaves when it is empty.
        leave: bool,
    }
    /// An operator removes a node.
    Remove = "remove" {
        /// The node.
        node: u32,
        /// Whether to remove it although it may hold data.
        force: bool,
    }
    /// An operator changes the weight of a node.
    Weight = "weight" {
        /// The node.
        node: u32,
        /// The new weight.
        weight: u32,
    }
    /// An operator moves a node to another zone.
    Zone = "zone" {
        /// The node.
        node: u32,
        /// The new zone.
        zone: u32,
    }
    /// An operator changes the replication factor.
    Factor = "factor" {
        /// The new replication factor.
        copies: u32,
    }
    /// An operator pauses one kind of work, and later resumes it.
    PauseMoves = "pause-moves" {
        /// The kind of work.
        work: Work,
        /// Duration.
        lasts: Duration,
    }
    /// An operator requests a rebalance.
    Rebalance = "rebalance" {}
    /// The application reports its node as unhealthy or down, and later as healthy.
    UnhealthyReport = "unhealthy" {
        /// The node.
        node: u32,
        /// Whether it reports down, instead of unhealthy.
        down: bool,
        /// Duration.
        lasts: Duration,
    }
    /// The event loops of a node lag, and its heartbeats report that.
    Late = "late" {
        /// The node.
        node: u32,
        /// Duration.
        lasts: Duration,
    }
    /// A machine is overloaded: everything on it stalls repeatedly, so that timers fire late and
    /// messages are handled late.
    Starve = "starve" {
        /// The node, or 0 for all of them.
        node: u32,
        /// Longest stall, in hundredths of a lease.
        late: u32,
        /// Duration.
        lasts: Duration,
    }
    /// An operator hands the roles of a node over, and later cancels the handover.
    Handover = "handover" {
        /// The node.
        node: u32,
        /// Whether to force the handover even if no other node may be able to take the roles.
        force: bool,
        /// Duration.
        lasts: Duration,
    }
    /// An operator announces the restart of a node, and restarts it.
    RestartIntent = "restart-intent" {
        /// The node.
        node: u32,
        /// Time for which the announcement is valid.
        ttl: Duration,
        /// Time until the process starts again.
        lasts: Duration,
    }
    /// An operator cancels an operation.
    Cancel = "cancel" {}
    /// An operator shortens the timeout for transfers and cleanups, and later restores it.
    Deadline = "deadline" {
        /// The timeout.
        limit: Duration,
        /// Time for which the limit is in force.
        lasts: Duration,
    }
    /// A process shuts down, and one of the files of its node is damaged before it starts again.
    Damage = "damage" {
        /// The node.
        node: u32,
        /// Whether whole pages are lost. Otherwise single bits flip.
        pages: bool,
        /// Time until the process starts again.
        lasts: Duration,
    }
    /// Every connection to these nodes is reset as soon as it is used. Their own connections to
    /// others work.
    Reset = "reset" {
        /// The nodes.
        nodes: Vec<u32>,
        /// Whether the fault waits up to a second for a restore from a backup to begin. A restore
        /// is too short to be hit otherwise.
        waits: bool,
        /// Duration.
        lasts: Duration,
    }
    /// Processes restart on empty disks by mistake, and later on their own disks.
    WrongVolume = "wrong-volume" {
        /// The nodes.
        nodes: Vec<u32>,
        /// Time until they get their disks back.
        lasts: Duration,
    }
    /// A process is killed, and one of its WALs loses records that were durable.
    LoseWalEnd = "lose-wal-end" {
        /// The node.
        node: u32,
        /// Whether the Raft WAL loses the records. Otherwise the WAL of `clusterkit-replica` does.
        raft: bool,
        /// The records that were written within this time before the fault are lost.
        age: Duration,
        /// Time until the next start.
        lasts: Duration,
    }
    /// The wall clock of a machine is wrong, including for the processes that start during the
    /// fault.
    WrongClock = "wrong-clock" {
        /// The node.
        node: u32,
        /// The error in seconds, positive if the clock is ahead.
        seconds: i32,
        /// Time until the clock is corrected, or zero for a permanent step.
        lasts: Duration,
    }
    /// From now on, each process that starts draws its profile.
    MixedProfiles = "mixed-profiles" {}
    /// A majority of the voters continue from old copies of their directories, before the other
    /// nodes return. This fault takes over a whole run of the key-value service on Raft, and does
    /// nothing for other applications.
    RestoreMajority = "restore-majority" {}
    /// An application with two builds runs in place of the key-value service, and each process that
    /// starts draws its build. This fault does nothing for other applications.
    MixedBuilds = "mixed-builds" {}
    /// An application with a bug in its `apply` runs in place of the key-value service. This fault
    /// does nothing for other applications.
    Mistake = "mistake" {
        /// Selects the bug. 0: `apply` is not deterministic. 1: it panics or rejects halfway. 2: a
        /// new build changes a rule without declaring a version. 3: only the answers differ, which
        /// is not a bug.
        number: u32,
    }
    /// Every message takes longer by the same time, as between distant machines. Only at the level
    /// `full`.
    Latency = "latency" {
        /// The additional delay in each direction.
        extra: Duration,
        /// Duration.
        lasts: Duration,
    }
    /// A container platform rolls, scales and reclaims the nodes, and knows only their readiness
    /// and a grace period. Only at the level `full`, with three nodes or more.
    Platform = "platform" {
        /// Whether each process has a new name and an empty disk, as in a Deployment. Otherwise it
        /// is a StatefulSet.
        ephemeral: bool,
    }
    /// The nodes have the default profile, `lan`, in place of `fast`, from the start of the run.
    /// Only at the level `full`.
    DefaultProfile = "default-profile" {}
    /// The nodes have neither `expect` nor `bootstrap(false)`, from the start of the run. Only at
    /// the level `full`, with `kv`.
    DefaultBootstrap = "default-bootstrap" {
        /// Whether the first node has no seeds, and is the only seed of the other nodes. Otherwise
        /// all nodes have all seeds.
        seedless: bool,
    }
    /// The current faults last until every partition serves, except for the faults of a quorum that
    /// has the data. The settings of the operator last that long too. Only at the level `full`,
    /// with `kv`.
    Stay = "stay" {}
    /// The operator sets the write policy. Only at the level `full`.
    Policy = "policy" {
        /// Whether a majority is enough for a write.
        quorum: bool,
        /// Whether the primaries prefer zone 2, and then zone 1.
        zones: bool,
    }
    /// The network of one node delays or loses packets, in both directions. Only at the level
    /// `full`.
    SlowLink = "slow-link" {
        /// The node.
        node: u32,
        /// The additional delay in each direction.
        extra: Duration,
        /// How many packets in a thousand must be retransmitted.
        permille: u32,
        /// Duration.
        lasts: Duration,
    }
    /// One of the long-lived tasks of a process panics. Only at the level `full`.
    TaskDies = "task-dies" {
        /// The node.
        node: u32,
        /// Selects the task: this many long-lived tasks are spared first.
        task: u32,
    }
    /// The data directory is deleted under its running process. Only at the level `full`.
    DeleteDirectory = "delete-directory" {
        /// The node.
        node: u32,
        /// Time until the operator reads the status, and restarts the node.
        lasts: Duration,
    }
    /// The nodes have a memory limit, from the start of the run. Only at the level `full`.
    MemoryLimit = "memory-limit" {
        /// The limit.
        bytes: u32,
    }
    /// Clients store large values. An ephemeral [`Self::Platform`] then replaces all pods at once.
    /// Without a platform, the values are stored at the end of the run, and a disk then fills up.
    /// Only at the level `full`, with `kv`. This fault is too slow to be drawn at random.
    Bulk = "bulk" {
        /// The size of all values.
        megabytes: u32,
    }
}

impl Fault {
    /// Returns the duration of the fault, or `None` if it ends at once.
    #[must_use]
    pub fn lasts(&self) -> Option<Duration> {
        let fields = self.fields();
        let lasts = fields.iter().find(|(name, _)| *name == "lasts");
        lasts.and_then(|(_, text)| Field::read(text))
    }

    /// Returns the same fault with the duration `lasts`. A fault without a duration is unchanged.
    #[must_use]
    pub fn lasting(&self, lasts: Duration) -> Self {
        let fields = self.fields();
        let changed = Self::of(self.kind().verb(), |name| {
            if name == "lasts" {
                return Some(lasts.write());
            }
            let field = fields.iter().find(|(known, _)| *known == name);
            field.map(|(_, text)| text.clone())
        });
        changed.unwrap_or_else(|| self.clone())
    }

    /// Parses the text that [`fmt::Display`] writes.
    pub(super) fn read(line: &str) -> Result<Self, MalformedSchedule> {
        let mut words = line.split_whitespace();
        let verb = words.next().unwrap_or_default();
        let fields: Vec<(&str, &str)> = words.filter_map(|word| word.split_once('=')).collect();
        let read = Self::of(verb, |name| {
            let field = fields.iter().find(|(known, _)| *known == name);
            field.map(|(_, text)| String::from(*text))
        });
        match read {
            Some(fault)
                if fault.to_string() == line.split_whitespace().collect::<Vec<_>>().join(" ") =>
            {
                Ok(fault)
            }
            _ => Err(MalformedSchedule::new(line)),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind().verb())?;
        for (name, text) in self.fields() {
            write!(f, " {name}={text}")?;
        }
        Ok(())
    }
}

/// Writes a duration in the format of the schedule.
pub(super) fn write_time(time: Duration) -> String {
    time.write()
}

/// Parses a duration in the format of the schedule.
pub(super) fn read_time(text: &str) -> Option<Duration> {
    Field::read(text)
}
