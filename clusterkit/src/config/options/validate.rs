//! [`Options::validate`]: checks the options of a node against their limits, and returns its
//! [`Settings`].

use std::collections::BTreeMap;
use std::sync::Arc;

use clusterkit_base::disk::OsDirectory;
use clusterkit_base::input;
use clusterkit_base::net::DnsCache;
use clusterkit_core::config::{ConfigError, NODES_MAX};
use clusterkit_core::hooks::HookKind;
use clusterkit_core::id::NodeId;
use clusterkit_core::level::{FEATURE_LEVEL, FLOOR};
use clusterkit_core::text::clean;
use clusterkit_http::transport::PeerTransport;
use clusterkit_raft::STANDBYS_MAX;

use super::load::LOAD_INTERVALS;
use super::{Options, Protection, Settings};
use crate::config::address::HostPort;
use crate::config::memory::Pool;
use crate::config::profile::{
    BLOCKED_LIMITS, STOP_LIMIT, STOP_LIMITS, UP_TO_A_YEAR, check_time, grace,
};
use crate::hooks::HookSettings;

/// The maximum number of hooks that may run at once.
const HOOKS_AT_ONCE_MAX: usize = 10_000;

/// The minimum of the memory options, in bytes. A smaller number was most likely meant as
/// megabytes.
const MEMORY_MIN: usize = 4_096;

/// # Validation
impl Options {
    /// Checks every option. Removes white space and quotes around the id, the names, the zone and
    /// the addresses.
    ///
    /// If no option says whether the cluster is secured, this reads the data directory. It changes
    /// nothing there.
    ///
    /// # Errors
    /// [`ConfigError`] with the first invalid field, its value and the limit.
    pub fn validate(&self) -> Result<Settings, ConfigError> {
        self.to_settings(true)
    }

    /// Refuses the same options as [`Self::validate`], but reads the data directory only if a
    /// refusal depends on it: a starting node finds its keys when it opens its storage. A directory
    /// that was not read counts as secured.
    ///
    /// # Errors
    /// As [`Self::validate`].
    #[doc(hidden)] // for clusterkit-replica
    pub fn validate_for_start(&self) -> Result<Settings, ConfigError> {
        self.to_settings(check_peer_transport(&self.peer_transport, true).is_err())
    }

    fn check_names(&self) -> Result<(), ConfigError> {
        let names = [
            ("node_id", &*self.id),
            ("zone", &*self.zone),
            ("cluster_name", &*self.config.name),
            (
                "machine",
                self.application.machine.as_deref().unwrap_or_default(),
            ),
        ];
        let zones = self.requested.policy.primary_zones.iter().flatten();
        let zones = zones.map(|zone| ("primary_zones", zone.as_str()));
        for (field, name) in names.into_iter().chain(zones) {
            input::name(name).map_err(|limit| ConfigError::new(field, name, limit))?;
        }
        // `Server #7` is a usual display name.
        let name = self.name.as_deref().unwrap_or_default();
        let checked = if name.contains("# ") {
            input::name(name)
        } else {
            input::value(name)
        };
        checked.map_err(|limit| ConfigError::new("name", name, limit))?;
        Ok(())
    }

    fn to_settings(&self, reads_directory: bool) -> Result<Settings, ConfigError> {
        self.requested.policy.validate()?;
        self.check_machine()?;
        self.check_names()?;
        let generates_id = self.application.is_ephemeral && clean(&self.id).is_empty();
        let id = NodeId::new(if generates_id {
            "node"
        } else {
            clean(&self.id)
        })?;
        let listen = HostPort::parse("http_addr", &self.address)?;
        let parse = |field: &str, text: &Option<String>| {
            text.as_ref()
                .map(|text| HostPort::parse(field, text))
                .transpose()
        };
        let advertise = parse("advertise_addr", &self.advertise)?;
        if let Some(advertise) = advertise.as_ref().filter(|address| !address.is_reachable()) {
            let limit = "host:port that others can reach";
            return Err(ConfigError::new("advertise_addr", advertise, limit));
        }
        if !(FLOOR..=FEATURE_LEVEL).contains(&self.feature_level) {
            let limit = format_args!(
                "{FLOOR} to {FEATURE_LEVEL}, the levels of the previous release and of this build"
            );
            let given = self.feature_level;
            return Err(ConfigError::new("feature_level", given, limit));
        }
        let peer_address = self.peer_address.as_ref();
        let peer_address = peer_address
            .map(|text| HostPort::parse_fixed("raft_addr", text))
            .transpose()?;
        let mut seeds = Vec::new();
        for seed in &self.seeds {
            seeds.push(HostPort::parse_fixed("join_addr", seed)?.or_loopback());
        }
        let mut services = BTreeMap::new();
        for (name, service) in &self.services {
            if name.is_empty() || service.is_empty() {
                let shown = format_args!("{name}={service}");
                return Err(ConfigError::new("services", shown, "a name and an address"));
            }
            let address = HostPort::parse_fixed(&format!("services.{name}"), service)?;
            services.insert(name.clone(), address);
        }
        if let Some(expect) = self.expect
            && !(1..=NODES_MAX).contains(&expect)
        {
            let limit = format_args!("1 to {NODES_MAX} nodes");
            return Err(ConfigError::new("expect", expect, limit));
        }
        let voters = self.max_voters;
        let limit = "1, 3, 5 or 7";
        if !matches!(voters, 1 | 3 | 5 | 7) {
            return Err(ConfigError::new("max_voters", voters, limit));
        }
        if !(1..=STANDBYS_MAX).contains(&self.standbys) {
            return Err(ConfigError::new("standbys", self.standbys, "1 or 2"));
        }
        let at_once = self.hook_settings.at_once;
        if !(1..=HOOKS_AT_ONCE_MAX).contains(&at_once) {
            let limit = format_args!("1 to {HOOKS_AT_ONCE_MAX}");
            return Err(ConfigError::new("hooks_at_once", at_once, limit));
        }
        for (field, bytes) in [("memory", self.memory), ("store_memory", self.store_memory)] {
            if let Some(bytes @ ..MEMORY_MIN) = bytes {
                let limit = format_args!("at least {MEMORY_MIN} bytes");
                return Err(ConfigError::new(field, bytes, limit));
            }
        }
        let memory = self.memory_budget();
        let stop_limit = self.stop_limit.unwrap_or(STOP_LIMIT);
        check_time("stop_limit", stop_limit, STOP_LIMITS)?;
        check_time("blocked_limit", self.blocked_limit, BLOCKED_LIMITS)?;
        check_time("lock_grace", self.lock_grace, UP_TO_A_YEAR)?;
        check_time("forget_delay", self.forget_delay, UP_TO_A_YEAR)?;
        check_time("scrub_interval", self.scrub_interval, UP_TO_A_YEAR)?;
        check_time("load_interval", self.load.interval, LOAD_INTERVALS)?;
        self.load.balancing.unwrap_or_default().validate()?;
        let mut application = self.application.clone();
        // A delegation ends at the first deadline, so the process that works under it can make no
        // final copy after that.
        application.moves_data = self.hooks.moves_data() && !self.delegates_ownership;
        // `fixed` keeps the name as given: in a rolling upgrade, an older node compares it exactly.
        let mut config = self.config.clone();
        config.name = clean(&config.name).to_owned();
        let mut fixed = self.fixed.clone();
        fixed.hash = self.chosen_hash()?;
        config.hash.algorithm = fixed.hash.unwrap_or(config.hash.algorithm);
        // An application with a store and this hook replicates its data, so one disk must not hold
        // the only copy.
        let replicas = self.requested.config.replication_factor;
        let replicates = self.store.is_some() && self.hooks.handles(HookKind::PartitionChange);
        if replicates && replicas.unwrap_or(config.replication_factor) >= 3 {
            config.min_in_sync = 2;
        }
        let config = self.requested.config.apply_to(&config)?;
        let timing = self.profile.timing();
        let timing = self.lease.map_or(timing, |lease| timing.with_lease(lease));
        timing.validate()?;
        let directory = self.directory.clone();
        let directory = directory.unwrap_or_else(|| Arc::new(OsDirectory::new(&self.data_dir)));
        let (protection, is_secured) = self.effective_protection(&directory, reads_directory)?;
        check_peer_transport(
            &self.peer_transport,
            matches!(protection, Protection::Secured(_)),
        )?;
        let mut environment = self.environment.clone();
        let cached = DnsCache::over(environment.network).bind_timeout(self.join_timeout);
        environment.network = Arc::new(cached);
        Ok(Settings {
            name: self.name.as_deref().map(|name| clean(name).to_owned()),
            id,
            generates_id,
            // A node on loopback does not count, because a test in a pod may run a cluster of its
            // own.
            is_on_kubernetes: self
                .is_on_kubernetes
                .unwrap_or_else(|| self.is_in_pod && !listen.is_loopback()),
            listen,
            advertise,
            peer_address,
            peer_transport: self.peer_transport.clone(),
            seeds,
            bootstrap: self.bootstrap,
            expect: self.expect.unwrap_or(0),
            directory,
            config,
            fixed,
            services,
            zone: clean(&self.zone).to_owned(),
            requested: self.requested.clone(),
            feature_level: self.feature_level,
            engine: self.engine()?,
            max_voters: self.max_voters,
            standbys: self.standbys,
            timing,
            join_timeout: self.join_timeout,
            leave_timeout: self.leave_timeout,
            forget_delay: self.forget_delay,
            catch_signals: self.catch_signals,
            delegates_ownership: self.delegates_ownership,
            stop_limit,
            blocked_limit: self.blocked_limit,
            scrub_interval: self.scrub_interval,
            lasting_files: self.lasting_files.clone(),
            memory,
            store_memory: self
                .store_memory
                .unwrap_or_else(|| memory.share(Pool::Store)),
            application,
            lock_grace: self.lock_grace,
            request_id_window: self.request_id_window,
            load: self.load,
            legacy_addresses: self.legacy_addresses,
            hooks: Arc::clone(&self.hooks),
            hook_settings: HookSettings {
                grace: grace(stop_limit),
                ..self.hook_settings.clone()
            },
            strategy: Arc::clone(&self.strategy),
            storage: self.storage.clone(),
            store: self.store.clone(),
            is_stateless: self.is_stateless,
            answerers: self.answerers.clone(),
            program: self.program.clone(),
            open_network: Arc::clone(&environment.network),
            environment,
            protection,
            is_secured,
            reception: self.reception.validated()?,
        })
    }
}

/// Checks that this build has `transport`, and that it can protect the traffic of a secured node.
pub(crate) fn check_peer_transport(
    transport: &PeerTransport,
    is_secured: bool,
) -> Result<(), ConfigError> {
    let (given, limit) = match transport {
        PeerTransport::Grpc if !cfg!(feature = "grpc") => {
            ("grpc", "http in a build without the feature `grpc`")
        }
        PeerTransport::Custom(_) if is_secured => (
            "custom",
            "http or grpc on a secured node, because a custom transport does not authenticate \
             members: implement `net::Network` to carry the cluster's TLS",
        ),
        _ => return Ok(()),
    };
    Err(ConfigError::new("peer_transport", given, limit))
}
