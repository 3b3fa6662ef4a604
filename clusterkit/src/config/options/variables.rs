//! The options of a node as environment variables and as flags. [`VARIABLES`] is the only list of
//! them.
//!
//! The manual's page "Options" shows the list to users. Options that are code, such as hooks and
//! stores, have no variable.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clusterkit_base::input;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::config::ConfigError;
use clusterkit_core::hash::HashAlgorithm;
use clusterkit_http::transport::PeerTransport;

use super::Options;
use super::etcd::EtcdVariables;
use crate::config::files::{has_files, read_file};
use crate::config::profile::Profile;

/// An option that has a variable.
#[cfg_attr(
    not(feature = "clap"),
    allow(dead_code, reason = "only flags and tests show the form and the help")
)]
pub(super) struct Variable {
    /// Its name in the environment. Names that a machine may use for something else begin with
    /// [`PREFIX`].
    pub(super) name: &'static str,
    /// The form of its value.
    pub(super) form: &'static str,
    pub(super) help: &'static str,
    set: fn(Options, Value<'_>) -> Result<Options, ConfigError>,
}

impl Variable {
    /// Returns the name without the prefix. The flag has the same name in lower case: `NODE_ID` is
    /// `--node-id`.
    pub(super) fn short(&self) -> &'static str {
        self.name.strip_prefix(PREFIX).unwrap_or(self.name)
    }
}

/// The prefix that every variable may have.
const PREFIX: &str = "CLUSTERKIT_";

/// Variables that set the same option. If both come from the same source, the second one wins.
const RIVALS: [(&str, &str); 2] = [("HTTP_PORT", "HTTP_ADDR"), ("TOKEN", "TOKEN_FILE")];

/// The form of a variable that is true or false. Its flag needs no value.
#[cfg(feature = "clap")]
pub(super) const SWITCH: &str = "true|false";

/// The variables of the commands `clusterkit` and `clusterkit-agent`, without the prefix. They may
/// be set where a node starts.
const OF_COMMANDS: [&str; 8] = [
    "CONNECT",
    "WORKLOAD",
    "OPERATOR",
    "CLI_TOKEN_FILE",
    "AGENT_API",
    "AGENT_HOOK_TOKEN",
    "AGENT_STATE",
    "AGENT_TOKEN",
];

/// A value with the name of its variable, for errors.
struct Value<'a> {
    name: &'static str,
    /// The value as it was given.
    raw: &'a str,
    /// The value without white space and quotes around it.
    text: &'a str,
}

impl<'a> Value<'a> {
    fn refuse(&self, limit: &str) -> ConfigError {
        ConfigError::new(self.name, self.text, limit)
    }

    fn parse<T>(&self, parse: fn(&'a str) -> Result<T, &'static str>) -> Result<T, ConfigError> {
        parse(self.raw).map_err(|limit| self.refuse(limit))
    }

    fn number<T: FromStr>(&self) -> Result<T, ConfigError> {
        self.text
            .parse()
            .map_err(|_| self.refuse("a whole number within the limits of its type"))
    }

    fn is_true(&self) -> Result<bool, ConfigError> {
        self.parse(input::switch)
    }

    fn millis(&self) -> Result<Duration, ConfigError> {
        self.parse(input::millis)
    }

    /// Returns the data directory. Refuses the value if cleaning it up changes the path, while a
    /// directory with exactly the typed name has files. The node would otherwise start on an empty
    /// directory.
    fn data_dir(&self) -> Result<PathBuf, ConfigError> {
        let path = input::path(self.raw);
        if has_files(self.raw) && path.as_deref() != Ok(Path::new(self.raw)) {
            let limit = "a path without `~`, white space or quotes at its ends: rename the \
                         directory that has exactly this name, and give its new name";
            return Err(ConfigError::new(self.name, self.raw, limit));
        }
        if !has_files(self.raw) {
            self.parse(input::name)?;
        }
        path.map_err(|limit| self.refuse(limit))
    }

    /// Returns the paths of a certificate and its key.
    fn pair(&self) -> Result<(PathBuf, PathBuf), ConfigError> {
        match &Vec::from_iter(self.parse(input::list)?.into_iter().map(input::path))[..] {
            [Ok(certificate), Ok(key)] => Ok((certificate.clone(), key.clone())),
            [Err(limit), _] | [_, Err(limit)] => Err(self.refuse(limit)),
            _ => Err(self.refuse("two files, separated by a comma: the certificate and its key")),
        }
    }

    fn read(&self, file: &Path) -> Result<String, ConfigError> {
        let refuse = |limit: &str| ConfigError::new(self.name, file.display(), limit);
        let content = read_file(file).map_err(|limit| refuse(&limit))?;
        Ok(input::text_file(&content).map_err(refuse)?.into_owned())
    }

    fn read_pair(&self) -> Result<(Vec<u8>, Vec<u8>), ConfigError> {
        let (certificate, key) = self.pair()?;
        Ok((self.read(&certificate)?.into(), self.read(&key)?.into()))
    }

    /// Returns the text of the file without its final line break. Other white space belongs to the
    /// password.
    fn read_password(&self) -> Result<String, ConfigError> {
        let text = self.read(&self.parse(input::path)?)?;
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }
}

macro_rules! variables {
    ($($name:literal $form:tt $help:literal, |$options:ident, $value:ident| $set:expr;)+) => {
        /// All options that have a variable. Later ones take precedence.
        pub(super) const VARIABLES: &[Variable] = &[$(Variable {
            name: $name,
            form: $form,
            help: $help,
            set: |$options, $value| Ok($set),
        },)+];
    };
}

variables! {
    "NODE_ID" "ID"
        "Id of the node, unique in the cluster and the same after a restart. An ephemeral node \
         needs none",
        |options, value| Options {
            id: value.text.into(),
            ..options
        };
    "NODE_NAME" "TEXT"
        "Display name. Default: derived from the id",
        |options, value| options.name(value.text);
    "HTTP_PORT" "PORT"
        "Same as HTTP_ADDR with `:PORT`",
        |options, value| Options {
            address: format!(":{}", value.parse(input::port)?),
            ..options
        };
    "HTTP_ADDR" "HOST:PORT"
        "Address on which the node listens; `:port` for every interface",
        |options, value| Options {
            address: value.text.into(),
            ..options
        };
    "ADVERTISE_ADDR" "HOST:PORT"
        "Address that others use for the node, if it is another one",
        |options, value| options.advertise(value.text);
    "RAFT_ADDR" "HOST:PORT"
        "Address that only other nodes use for the node. The node listens there too, unless it \
         belongs to a proxy or another machine",
        |options, value| options.peer_address(value.text);
    "CLUSTERKIT_PEER_TRANSPORT" "http|grpc"
        "How the node sends requests to other nodes; grpc needs the feature `grpc`. Default: \
         http",
        |options, value| {
            options.peer_transport(match value.text.to_ascii_lowercase().as_str() {
                "http" => PeerTransport::Http,
                "grpc" => PeerTransport::Grpc,
                _ => return Err(value.refuse("http or grpc")),
            })
        };
    "JOIN_ADDR" "HOST:PORT,.."
        "Seeds: nodes through which the node finds its cluster",
        |options, value| {
            value
                .parse(input::words)?
                .into_iter()
                .fold(options, Options::join)
        };
    "EXPECT" "NUMBER"
        "Number of nodes with which the cluster starts",
        |options, value| options.expect(value.number()?);
    "BOOTSTRAP" "true|false"
        "Whether the node may bootstrap the cluster. Default: the nodes agree which one does",
        |options, value| options.bootstrap(value.is_true()?);
    "DATA_DIR" "DIR"
        "Directory for everything that the node keeps. Default: ./clusterkit-data",
        |options, value| options.data_dir(value.data_dir()?);
    "ZONE" "TEXT"
        "Failure domain of the node",
        |options, value| options.zone(value.text);
    "CLUSTERKIT_MACHINE" "TEXT"
        "Machine of the process. It is the failure domain if all nodes are in one zone",
        |options, value| options.machine(value.text);
    "CLUSTERKIT_WEIGHT" "NUMBER"
        "Share of the data relative to other nodes. Default: 1",
        |options, value| options.weight(value.number()?);
    "CLUSTERKIT_SERVICES" "NAME=HOST:PORT,.."
        "Addresses of the application's services, for clients",
        |options, value| {
            value
                .parse(input::list)?
                .into_iter()
                .try_fold(options, |options, service| {
                    let service = service
                        .split_once('=')
                        .filter(|(_, address)| !address.contains('='));
                    let (name, address) = service.ok_or_else(|| {
                        value.refuse("a list of name=host:port, separated by commas")
                    })?;
                    Ok::<_, ConfigError>(options.service(
                        input::value(name).map_err(|limit| value.refuse(limit))?,
                        address,
                    ))
                })?
        };
    "CLUSTERKIT_PROFILE" "lan|fast|wan"
        "How fast the cluster detects failures. Default: lan",
        |options, value| {
            options.profile(match value.text.to_ascii_lowercase().as_str() {
                "lan" => Profile::Lan,
                "fast" => Profile::Fast,
                "wan" => Profile::Wan,
                _ => return Err(value.refuse("lan, fast or wan")),
            })
        };
    "CLUSTERKIT_CLUSTER_NAME" "TEXT"
        "Name of the cluster",
        |options, value| options.cluster_name(value.raw);
    "CLUSTERKIT_PARTITIONS" "NUMBER"
        "Number of partitions; never changes. Default: 256",
        |options, value| options.partitions(value.number()?);
    "CLUSTERKIT_REPLICATION_FACTOR" "NUMBER"
        "Replicas of each partition, including the primary. Default: 3",
        |options, value| options.replication_factor(value.number()?);
    "CLUSTERKIT_HASH" "NAME"
        "Hash of keys: xxh3_64, md5, fnv1a_32 or sha256",
        |options, value| {
            options.hash(
                HashAlgorithm::ALL
                    .into_iter()
                    .find(|hash| input::is_keyword(value.text, hash.as_str()))
                    .ok_or_else(|| value.refuse("xxh3_64, md5, fnv1a_32 or sha256"))?,
            )
        };
    "CLUSTERKIT_KEY_GROUPS" "true|false"
        "Whether keys with the same `{tag}` belong to the same partition",
        |options, value| options.key_groups(value.is_true()?);
    "CLUSTERKIT_MIN_IN_SYNC" "NUMBER"
        "Minimum of in-sync replicas: below it, repair starts at once, and clusterkit-replica \
         rejects writes. Default: 2 for an application with a store and three or more replicas, \
         otherwise 1",
        |options, value| options.min_in_sync(value.number()?);
    "CLUSTERKIT_STRICT_LEASE" "true|false"
        "Whether a primary stops serving when its lease expires. Default: true",
        |options, value| options.strict_lease(value.is_true()?);
    "CLUSTERKIT_REPAIR_DELAY_MS" "MS"
        "How long a node may be down before its replicas are replaced. Default: 300000",
        |options, value| options.repair_delay(value.millis()?);
    "CLUSTERKIT_ACK" "all|quorum"
        "Whether a replicated write waits for all in-sync replicas, or for a majority. Default: \
         all",
        |options, value| {
            options.ack(
                value
                    .text
                    .parse()
                    .map_err(|_| value.refuse("all or quorum"))?,
            )
        };
    "CLUSTERKIT_PRIMARY_ZONES" "ZONE,.."
        "Zones that should have the primaries, the best one first",
        |options, value| options.primary_zones(value.parse(input::list)?);
    "CLUSTERKIT_BYPASS_SLOW_NODES" "true|false"
        "Whether a node that is much slower than its peers gives up its roles, so that replicated \
         writes do not wait for it. Default: true",
        |options, value| options.bypass_slow_nodes(value.is_true()?);
    "CLUSTERKIT_KUBERNETES" "true|false"
        "Whether Kubernetes restarts this process and replaces its pod. Default: true in a pod, \
         unless the node listens on loopback",
        |options, value| options.kubernetes(value.is_true()?);
    "CLUSTERKIT_EPHEMERAL" "true|false"
        "Whether the node will not return: it leaves the cluster on SIGTERM, and is replaced at \
         once after a crash",
        |options, value| options.ephemeral(value.is_true()?);
    "CLUSTERKIT_AWAIT_REPLICAS" "true|false"
        "With false, a primary that may have lost writes in a crash waits for another replica \
         only for the repair delay. With true, it also waits for an ephemeral node",
        |options, value| options.await_replicas(value.is_true()?);
    "CLUSTERKIT_FORGET_DELAY_MS" "MS"
        "How long a member without data may be down before the cluster forgets it. Default: \
         3600000",
        |options, value| options.forget_delay(value.millis()?);
    "CLUSTERKIT_MOVES_IN_FLIGHT" "NUMBER"
        "Partitions that move at once",
        |options, value| options.moves_in_flight(value.number()?);
    "CLUSTERKIT_MOVES_PER_NODE" "NUMBER"
        "Replicas that a node receives at once",
        |options, value| options.moves_per_node(value.number()?);
    "CLUSTERKIT_COPY_DEADLINE_MS" "MS"
        "Timeout of a copy that makes no progress",
        |options, value| options.copy_deadline(value.millis()?);
    "CLUSTERKIT_CLEANUP_DEADLINE_MS" "MS"
        "Timeout for deleting a former replica",
        |options, value| options.cleanup_deadline(value.millis()?);
    "CLUSTERKIT_HANDOVER_DEADLINE_MS" "MS"
        "How long a planned change of a primary waits for its work",
        |options, value| options.handover_deadline(value.millis()?);
    "CLUSTERKIT_EVENTS_KEPT" "NUMBER"
        "Events that the cluster keeps",
        |options, value| options.events_kept(value.number()?);
    "CLUSTERKIT_BALANCE" "off|primaries|all"
        "What the balancer may move by load, until an operator sets it at run time. Default: off",
        |options, value| {
            let mut balancing = options.load.balancing.unwrap_or_default();
            balancing.mode = value
                .text
                .parse()
                .map_err(|_| value.refuse("off, primaries or all"))?;
            options.balance(balancing)
        };
    "CLUSTERKIT_BALANCE_BY" "requests|units|time"
        "What counts as load. Default: requests",
        |options, value| {
            let measure = value
                .text
                .parse()
                .map_err(|_| value.refuse("requests, units or time"))?;
            let balancing = options.load.balancing.unwrap_or_default();
            options.balance(balancing.by(measure))
        };
    "CLUSTERKIT_LOAD_INTERVAL_MS" "MS"
        "Time between two samples of the load; the balancer's periods follow it. Default: 15000",
        |options, value| options.load_interval(value.millis()?);
    "CLUSTERKIT_HOT_KEY_NAMES" "true|false"
        "Whether the node shows the names of its hottest keys to those who may read data",
        |options, value| options.hot_key_names(value.is_true()?);
    "CLUSTERKIT_ETCD" "URL,.."
        "Endpoints of an etcd that replaces embedded Raft. Needs the feature `etcd`",
        |options, value| {
            options.with_etcd(|etcd| {
                Ok(EtcdVariables {
                    endpoints: Some(value.text.into()),
                    ..etcd
                })
            })?
        };
    "CLUSTERKIT_ETCD_PREFIX" "TEXT"
        "Prefix of the cluster's keys in etcd. Default: `/clusterkit/NAME/`, with the cluster's \
         name",
        |options, value| {
            options.with_etcd(|etcd| {
                Ok(EtcdVariables {
                    prefix: Some(value.text.into()),
                    ..etcd
                })
            })?
        };
    "CLUSTERKIT_ETCD_CA" "FILE"
        "CA certificate of etcd, in PEM. Turns TLS on",
        |options, value| {
            options.with_etcd(|etcd| {
                Ok(EtcdVariables {
                    ca: Some(value.read(&value.parse(input::path)?)?.into()),
                    ..etcd
                })
            })?
        };
    "CLUSTERKIT_ETCD_CERTIFICATE" "FILE,FILE"
        "Client certificate for etcd, and its key, in PEM",
        |options, value| {
            options.with_etcd(|etcd| {
                Ok(EtcdVariables {
                    certificate: Some(value.read_pair()?),
                    certificate_files: Some(value.pair()?),
                    ..etcd
                })
            })?
        };
    "CLUSTERKIT_ETCD_USER" "TEXT"
        "Name of the etcd user",
        |options, value| {
            options.with_etcd(|etcd| {
                Ok(EtcdVariables {
                    user: Some(value.text.into()),
                    ..etcd
                })
            })?
        };
    "CLUSTERKIT_ETCD_PASSWORD_FILE" "FILE"
        "File with the password of this user",
        |options, value| {
            options.with_etcd(|etcd| {
                Ok(EtcdVariables {
                    password: Some(value.read_password()?),
                    ..etcd
                })
            })?
        };
    "CLUSTERKIT_MAX_VOTERS" "NUMBER"
        "Maximum number of Raft voters. Default: 5",
        |options, value| options.max_voters(value.number()?);
    "CLUSTERKIT_STANDBYS" "NUMBER"
        "Raft learners that can replace a voter at once. Default: 2",
        |options, value| options.standbys(value.number()?);
    "CLUSTERKIT_FEATURE_LEVEL" "NUMBER"
        "Highest feature level that the node announces, so that an upgrade stays reversible",
        |options, value| options.feature_level(value.number()?);
    "CLUSTERKIT_JOIN_TIMEOUT_MS" "MS"
        "Timeout for joining the cluster",
        |options, value| options.join_timeout(value.millis()?);
    "CLUSTERKIT_LEAVE_TIMEOUT_MS" "MS"
        "Timeout for draining and leaving the cluster",
        |options, value| options.leave_timeout(value.millis()?);
    "CLUSTERKIT_STOP_LIMIT_MS" "MS"
        "Timeout of a graceful shutdown",
        |options, value| options.stop_limit(value.millis()?);
    "CLUSTERKIT_BLOCKED_LIMIT_MS" "MS"
        "How long the application may block its runtime before other nodes take over. Default: \
         10000",
        |options, value| options.blocked_limit(value.millis()?);
    "CLUSTERKIT_LOCK_GRACE_MS" "MS"
        "For how long no lock is granted after a loss of data. Default: 60000",
        |options, value| options.lock_grace(value.millis()?);
    "CLUSTERKIT_MEMORY" "BYTES"
        "Memory by which the node sizes its logs, buffers, caches and bodies. Default: the limit \
         of its container",
        |options, value| options.memory(value.parse(input::bytes)?);
    "CLUSTERKIT_STORE_MEMORY" "BYTES"
        "Memory of each `OnDisk` store, for its write buffer and its cache. Default: an eighth of \
         the node's, at most 64MiB",
        |options, value| options.store_memory(value.parse(input::bytes)?);
    "CLUSTERKIT_SCRUB_INTERVAL_MS" "MS"
        "Shortest time for one check of all replicated data; 0 turns the scrub off. Default: \
         3600000",
        |options, value| options.scrub_interval(value.millis()?);
    "CLUSTERKIT_HOLD_VERSION" "true|false"
        "Whether the cluster keeps its version of the application, so that a rollback stays \
         possible",
        |options, value| options.hold_version(value.is_true()?);
    "CLUSTERKIT_SKIP_ENTRIES" "PARTITION:POSITION,.."
        "Entries of replicated partitions to skip, because no build can apply them",
        |options, value| {
            options
                .skip_entries(value.text)
                .ok_or_else(|| value.refuse("a list such as 3:12.7,4:12.9"))?
        };
    "CLUSTERKIT_REMOVED_FIELDS" "NAME,.."
        "Fields that the application has removed, and whose stored values may be deleted",
        |options, value| {
            value
                .parse(input::list)?
                .into_iter()
                .fold(options, Options::removed_field)
        };
    "CLUSTERKIT_CHECK_EVERY_WRITE" "true|false"
        "Whether replicas compare small states after every write, as under `clusterkit dev`",
        |options, value| options.check_every_write(value.is_true()?);
    "CLUSTERKIT_HOOKS_AT_ONCE" "NUMBER"
        "Hooks that run at once",
        |options, value| options.hooks_at_once(value.number()?);
    "CLUSTERKIT_LEGACY_ADDRESSES" "true|false"
        "Whether responses to clients of the Go library show addresses as `:port`",
        |options, value| options.legacy_addresses(value.is_true()?);
    "SECURE" "true|false"
        "Secures the cluster that the node bootstraps",
        |options, value| Options {
            is_secure: value.is_true()?,
            ..options
        };
    "TOKEN" "TOKEN"
        "Token with which the node joins a secured cluster",
        |options, value| options.token(value.text);
    "TOKEN_FILE" "FILE"
        "File with this token",
        |options, value| options.token_file(value.name, &value.parse(input::path)?)?;
    "INSECURE_NETWORK" "true|false"
        "Lets the node listen for other machines without securing the cluster",
        |options, value| Options {
            is_guarded: value.is_true()?,
            ..options
        };
    "CLUSTERKIT_CERTIFICATE" "FILE,FILE"
        "Certificate for browsers and other clients of a secured node, and its key, in PEM",
        |options, value| {
            value
                .pair()
                .map(|(certificate, key)| options.certificate(certificate, key))?
        };
    "CLUSTERKIT_ALLOWED_ORIGINS" "URL,.."
        "Further origins whose web pages may use the node, and host names under which it is \
         reached on loopback",
        |options, value| {
            value
                .parse(input::words)?
                .into_iter()
                .fold(options, Options::allow_origin)
        };
    "CLUSTERKIT_OPEN_READS" "true|false"
        "Whether the state of a secured cluster can be read without a token",
        |options, value| {
            if value.is_true()? {
                options.open_reads()
            } else {
                options
            }
        };
    "CLUSTERKIT_PLAIN_READS" "true|false"
        "Whether the health and the metrics of a secured node can be read over plain HTTP",
        |options, value| {
            if value.is_true()? {
                options.plain_reads()
            } else {
                options
            }
        };
    "CLUSTERKIT_GRPC" "true|false"
        "Whether the node serves gRPC to clients on its port. Needs the feature `grpc`",
        |options, value| match value.is_true()? {
            #[cfg(feature = "grpc")]
            true => options.grpc(true),
            #[cfg(not(feature = "grpc"))]
            true => return Err(value.refuse("false in a build without the feature `grpc`")),
            false => options,
        };
}

/// # From the environment
impl Options {
    /// Reads the options from the environment. `HTTP_ADDR` (or `HTTP_PORT`) is required, and
    /// `NODE_ID` unless the node is [ephemeral](Self::ephemeral). The manual's page "Options" lists
    /// all variables, and the forms that a value may have. An unknown variable with the prefix
    /// `CLUSTERKIT_` logs a warning.
    ///
    /// # Errors
    /// [`ConfigError`] naming the variable that is missing or cannot be read.
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::from_sources(|_| None, std::env::vars_os(), &[])
    }

    /// Reads the options from flags, by their names without prefix, and from the environment. The
    /// variables `unprefixed` are also read without the prefix.
    pub(crate) fn from_sources(
        flag: impl Fn(&str) -> Option<String>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        unprefixed: &[&str],
    ) -> Result<Self, ConfigError> {
        let environment: BTreeMap<OsString, OsString> = environment.into_iter().collect_tree();
        for name in environment.keys().map(|name| name.to_string_lossy()) {
            if let Some(nearest) = misspelt(&name) {
                let name = input::escaped(&name);
                tracing::warn!(
                    "ignoring the unknown variable {name}: did you mean {PREFIX}{nearest}?"
                );
            }
        }
        // The source that takes precedence comes first, with its rank.
        let find = |variable: &Variable| {
            let short = variable.short();
            let plain = if unprefixed.contains(&short) {
                short
            } else {
                variable.name
            };
            let read = |name: &str| environment.get(&OsString::from(name)).cloned();
            let sources = [
                (2, flag(short).map(OsString::from)),
                (1, read(&format!("{PREFIX}{short}"))),
                (0, read(plain)),
            ];
            // The name of an existing data directory may be blank.
            let is_set = |value: &OsString| {
                input::is_set(short.as_ref(), value) || (short == "DATA_DIR" && has_files(value))
            };
            let mut sources = sources.into_iter();
            sources.find_map(|(rank, value)| Some((variable.name, (rank, value.filter(is_set)?))))
        };
        let given: BTreeMap<_, _> = VARIABLES.iter().filter_map(find).collect_tree();
        let rank = |name: &str| given.get(name).map(|(rank, _)| *rank);
        let mut options = Self::new("", "");
        options.is_in_pod = environment.contains_key(&OsString::from("KUBERNETES_SERVICE_HOST"));
        for &Variable { name, set, .. } in VARIABLES {
            let is_beaten = RIVALS.iter().any(|&(first, second)| {
                let second_counts = rank(second) >= rank(first);
                name == if second_counts { first } else { second }
            });
            let Some((_, value)) = given.get(name).filter(|_| !is_beaten) else {
                continue;
            };
            let refuse = |limit: &str| {
                let shown = if name == "TOKEN" {
                    "ck1_...".into()
                } else {
                    value.to_string_lossy()
                };
                ConfigError::new(name, shown, limit)
            };
            let raw = value.to_str().ok_or_else(|| refuse("valid UTF-8"))?;
            let text = input::value(raw).map_err(refuse)?;
            options = set(options, Value { name, raw, text })?;
        }
        for (name, value) in [("NODE_ID", &options.id), ("HTTP_ADDR", &options.address)] {
            if value.is_empty() && !(name == "NODE_ID" && options.application.is_ephemeral) {
                let flag = name.to_ascii_lowercase().replace('_', "-");
                let limit = format_args!("set as a variable or with the flag --{flag}");
                return Err(ConfigError::new(name, "", limit));
            }
        }
        Ok(options)
    }
}

/// Returns the nearest known variable, without the prefix, if `name` has the prefix and is unknown.
fn misspelt(name: &str) -> Option<&'static str> {
    let known = || VARIABLES.iter().map(Variable::short).chain(OF_COMMANDS);
    let upper = name.trim().to_ascii_uppercase().replace('-', "_");
    let short = upper.strip_prefix(PREFIX)?;
    // Kubernetes injects these for every Service whose name begins with `clusterkit`.
    let is_injected =
        name.ends_with("_PORT") || name.contains("_PORT_") || name.contains("_SERVICE_");
    if is_injected || known().any(|known| name.strip_prefix(PREFIX) == Some(known)) {
        return None;
    }
    let similarity = |known: &str| strsim::jaro_winkler(short, known);
    known().max_by(|a, b| similarity(a).total_cmp(&similarity(b)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_variable_with_the_prefix_gets_the_nearest_name() {
        for (name, nearest) in [
            ("CLUSTERKIT_SECURED", Some("SECURE")),
            ("CLUSTERKIT_JOIN", Some("JOIN_ADDR")),
            ("CLUSTERKIT_PARTITONS", Some("PARTITIONS")),
            ("CLUSTERKIT_REPAIR_DELAY", Some("REPAIR_DELAY_MS")),
            ("clusterkit_hash", Some("HASH")),
            ("CLUSTERKIT_ZONE", None),
            ("CLUSTERKIT_CONNECT", None),
            ("CLUSTERKIT_PORT", None),
            ("CLUSTERKIT_PORT_8080_TCP_ADDR", None),
            ("CLUSTERKIT_PEERS_SERVICE_HOST", None),
            ("PARTITONS", None),
        ] {
            assert_eq!(misspelt(name), nearest, "{name}");
        }
    }

    #[test]
    fn the_document_lists_every_variable() {
        let rows: Vec<String> = VARIABLES
            .iter()
            .map(|variable| {
                format!(
                    "| `{}` | `{}` | {} |",
                    variable.name,
                    variable.form.replace('|', "\\|"),
                    variable.help
                )
            })
            .collect();
        let document = std::fs::read_to_string("../docs/reference/options.md").unwrap();
        let listed: Vec<&str> = document
            .lines()
            .filter(|line| line.starts_with("| `"))
            .collect();
        assert_eq!(listed, rows, "the table must be:\n{}", rows.join("\n"));
    }
}
