//! Validation rules for options. Every error names the option. Pure.

use super::{
    BackupStoreOptions, BlockedDestinations, CloneOptions, HypervisorKind, Options, Settings,
};
use berth_model::cluster::host::NumaNodes;
use berth_model::volume::BACKUPS_LABEL;
use berth_node_base::validation::{OptionsError, absolute, refuse, word};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Component, Path};

/// Maximum number of levels in a fault domain path.
const DOMAIN_LEVELS_MAX: usize = 8;
/// Maximum number of networks, of resources and of labels on one host.
const NAMES_MAX: usize = 64;
const RESOURCE_COUNT_MAX: u64 = 1_000_000;
const SPARES_MAX: usize = 1000;
const CLOSED_MAX: usize = 1000;
const LABEL_VALUE_MAX: usize = 255;

impl Options {
    /// Runs all checks that do not need to inspect the host.
    pub fn validate(self) -> Result<Settings, OptionsError> {
        word("host_name", &self.host_name)?;
        word("cluster", &self.cluster)?;
        if self.schedulers.is_empty() {
            return refuse("schedulers", "{}", "must list at least one replica");
        }
        for (option, path) in [
            ("run_directory", &self.run_directory),
            ("state_directory", &self.state_directory),
            ("assets_directory", &self.assets_directory),
        ] {
            absolute(option, path)?;
        }
        if let Some(url) = self.api.iter().find(|url| !url.starts_with("https://")) {
            return refuse("api", url, "must have the form `https://host:port`");
        }
        self.check_datastores()?;
        self.check_backup_stores()?;
        let domain = self.checked_domain()?;
        self.check_supply()?;
        if !is_cgroup_path(&self.cgroup_parent) {
            let value = self.cgroup_parent.display().to_string();
            return refuse("cgroup_parent", &value, "must be an absolute path without `..`");
        }
        if let Some(advertised) = &self.stream_advertise {
            if !has_port(advertised) {
                return refuse("stream_advertise", advertised, "must have the form `address:port`");
            }
        } else if self.stream_listen.ip().is_unspecified() {
            let rule = "listening on all addresses requires `stream_advertise`";
            return refuse("stream_listen", &self.stream_listen.to_string(), rule);
        }
        self.check_clones()?;
        self.check_limits()?;
        if let Some((option, value, rule)) = self.registries.first_invalid() {
            return refuse(option, value, rule);
        }
        if let Some(server) = self.syslog.first_malformed_server() {
            let rule = "must be `unix:///PATH`, `udp://HOST:PORT` or `tcp://HOST:PORT`";
            return refuse("syslog.servers", server, rule);
        }
        let closed = self.checked_closed()?;
        Ok(self.settings(domain, closed))
    }

    /// Parses the fault domain into `(level, name)` pairs.
    fn checked_domain(&self) -> Result<Vec<(String, String)>, OptionsError> {
        if self.domain.len() > DOMAIN_LEVELS_MAX {
            let count = self.domain.len().to_string();
            return refuse("domain", &count, "must have at most 8 levels");
        }
        let mut levels = Vec::with_capacity(self.domain.len());
        let mut seen = BTreeSet::new();
        for step in &self.domain {
            let Some((level, name)) = step.split_once('=') else {
                return refuse("domain", step, "each level must have the form `level=name`");
            };
            word("domain", level)?;
            word("domain", name)?;
            if !seen.insert(level) {
                let value = level.to_owned();
                return Err(OptionsError::Twice { option: "domain", what: "level", value });
            }
            levels.push((level.to_owned(), name.to_owned()));
        }
        Ok(levels)
    }

    fn checked_closed(&self) -> Result<BlockedDestinations, OptionsError> {
        if self.closed.len() > CLOSED_MAX {
            let count = self.closed.len().to_string();
            return refuse("closed", &count, "must have at most 1,000 entries");
        }
        let mut closed = BlockedDestinations::default();
        for text in &self.closed {
            if let Ok(address) = text.parse::<IpAddr>() {
                closed.addresses.insert(address);
            } else if let Ok(subnet) = text.parse() {
                closed.subnets.insert(subnet);
            } else {
                let rule = "must be an address, or an IPv4 subnet with a prefix from 8 to 30 and \
                    no host bits set";
                return refuse("closed", text, rule);
            }
        }
        Ok(closed)
    }

    /// Checks the other host properties that placement uses: networks, resources, labels and NUMA
    /// nodes.
    fn check_supply(&self) -> Result<(), OptionsError> {
        for (option, count) in [
            ("networks", self.networks.len()),
            ("resources", self.resources.len()),
            ("labels", self.labels.len()),
        ] {
            if count > NAMES_MAX {
                return refuse(option, &count.to_string(), "must have at most 64 entries");
            }
        }
        let mut networks = BTreeSet::new();
        for network in &self.networks {
            word("networks", network)?;
            if !networks.insert(network) {
                let value = network.clone();
                return Err(OptionsError::Twice { option: "networks", what: "name", value });
            }
        }
        for (name, count) in &self.resources {
            word("resources", name)?;
            if !(1..=RESOURCE_COUNT_MAX).contains(count) {
                return refuse("resources", &count.to_string(), "a count must be 1 to 1,000,000");
            }
        }
        labels("labels", &self.labels)?;
        self.check_numa()
    }

    fn check_clones(&self) -> Result<(), OptionsError> {
        let CloneOptions { idle, most, templates_directory, enabled: _ } = &self.clones;
        if *most > SPARES_MAX {
            return refuse("clones.most", &most.to_string(), "must be 0 to 1,000");
        }
        if idle > most {
            return refuse("clones.idle", &idle.to_string(), "must be at most `clones.most`");
        }
        templates_directory
            .as_deref()
            .map_or(Ok(()), |path| absolute("clones.templates_directory", path))
    }

    fn check_numa(&self) -> Result<(), OptionsError> {
        let numa = &self.capacity.numa;
        if !numa.is_empty() && self.hypervisor != HypervisorKind::Simulated {
            let rule = "allowed only with `hypervisor = \"simulated\"`, because QEMU uses the \
                host's NUMA nodes";
            return refuse("capacity.numa", &format!("{} nodes", numa.len()), rule);
        }
        if numa.len() > NumaNodes::MAX {
            return refuse("capacity.numa", &numa.len().to_string(), "must have at most 16 nodes");
        }
        let mut ids = BTreeSet::new();
        for node in numa {
            if !ids.insert(node.id) {
                let value = node.id.to_string();
                return Err(OptionsError::Twice { option: "capacity.numa", what: "id", value });
            }
            if !(1..=4_096_000).contains(&node.cpu_milli) {
                let value = node.cpu_milli.to_string();
                return refuse("capacity.numa.cpu_milli", &value, "must be 1 to 4,096,000");
            }
            if !(1..=1 << 30).contains(&node.memory_mib) {
                let value = node.memory_mib.to_string();
                return refuse("capacity.numa.memory_mib", &value, "must be 1 to 1,073,741,824");
            }
        }
        Ok(())
    }

    fn check_datastores(&self) -> Result<(), OptionsError> {
        let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
        for datastore in &self.datastores {
            word("datastores.name", &datastore.name)?;
            if !datastore.class.is_empty() {
                word("datastores.class", &datastore.class)?;
            }
            labels("datastores.labels", &datastore.labels)?;
            absolute("datastores.path", &datastore.path)?;
            if !names.insert(&datastore.name) {
                let (what, value) = ("name", datastore.name.clone());
                return Err(OptionsError::Twice { option: "datastores", what, value });
            }
            if !paths.insert(&datastore.path) {
                let value = datastore.path.display().to_string();
                return Err(OptionsError::Twice { option: "datastores", what: "path", value });
            }
        }
        Ok(())
    }

    fn check_backup_stores(&self) -> Result<(), OptionsError> {
        let mut names = BTreeSet::new();
        for BackupStoreOptions { name, .. } in &self.backup_stores {
            word("backup_stores.name", name)?;
            // The name also becomes part of a host label, which placement uses to find hosts with
            // this backup store. That label must be valid too.
            word("backup_stores.name", &format!("{BACKUPS_LABEL}{name}"))?;
            if !names.insert(name) {
                let (what, value) = ("name", name.clone());
                return Err(OptionsError::Twice { option: "backup_stores", what, value });
            }
        }
        Ok(())
    }

    fn check_limits(&self) -> Result<(), OptionsError> {
        let limits = &self.limits;
        let between = |option, value: u64, low, high, rule| {
            if (low..=high).contains(&value) {
                Ok(())
            } else {
                refuse(option, &value.to_string(), rule)
            }
        };
        between("limits.streams", limits.streams as u64, 1, 65_536, "must be 1 to 65,536")?;
        between("limits.image_loads", limits.image_loads as u64, 1, 64, "must be 1 to 64")?;
        between("limits.archive_mib", limits.archive_mib, 1, 1 << 24, "must be 1 to 16,777,216")?;
        between("limits.log_mib", limits.log_mib, 1, 1 << 24, "must be 1 to 16,777,216")?;
        between("limits.output_buffer_mib", limits.output_buffer_mib, 1, 256, "must be 1 to 256")?;
        let (grace, rule) = (limits.image_grace_seconds, "must be 60 to 31,536,000");
        between("limits.image_grace_seconds", grace, 60, 31_536_000, rule)?;
        for (option, seconds) in [
            ("deadlines.boot_seconds", self.deadlines.boot_seconds),
            ("deadlines.setup_seconds", self.deadlines.setup_seconds),
            ("deadlines.end_seconds", self.deadlines.end_seconds),
            ("deadlines.silence_seconds", self.deadlines.silence_seconds),
        ] {
            between(option, seconds, 1, 3600, "must be 1 to 3,600")?;
        }
        if let Some(cpu) = self.capacity.cpu_milli {
            let rule = "must be 1 to 4,096,000 and above the reserve";
            let low = self.reserve.cpu_milli.saturating_add(1);
            between("capacity.cpu_milli", cpu, low, 4_096_000, rule)?;
        }
        if let Some(memory) = self.capacity.memory_mib {
            let rule = "must be 1 to 1,073,741,824 and above the reserve";
            let low = self.reserve.memory_mib.saturating_add(1);
            between("capacity.memory_mib", memory, low, 1 << 30, rule)?;
        }
        Ok(())
    }
}

/// Checks placement labels. Names follow the usual naming rules, and values may be any printable
/// text.
fn labels(option: &'static str, labels: &BTreeMap<String, String>) -> Result<(), OptionsError> {
    for (name, value) in labels {
        word(option, name)?;
        if value.len() > LABEL_VALUE_MAX || value.chars().any(char::is_control) {
            return refuse(option, value, "a value must have at most 255 printable characters");
        }
    }
    Ok(())
}

fn is_cgroup_path(path: &Path) -> bool {
    let mut parts = path.components();
    parts.next() == Some(Component::RootDir)
        && parts.all(|part| matches!(part, Component::Normal(_)))
}

fn has_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    // Require an IP address, because schedulers do not resolve host names.
    host.parse::<IpAddr>().is_ok() && port.parse::<u16>().is_ok_and(|port| port != 0)
}
