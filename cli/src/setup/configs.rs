//! The configuration that `berth init` and `berth join` write: only the keys that differ from the defaults.

use super::{Layout, PORT_BASE};
use crate::doctor::{self, interfaces};
use anyhow::{Context, Result, anyhow, ensure};
use berth_cli_base::config::{Role, generated, names};
use berth_cli_base::files::replace_file;
use berth_model::HostId;
use berth_node_switch::{firewall_sees_bridges, probe_kernel_driver};
use berth_wire::tls::TlsFiles;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

pub const DEFAULT: &str = "default";
/// The cgroup of berth-vms.service.
pub const CGROUP: &str = "/machine.slice/berth-vms.service";

/// Port offsets. A listener's port is the machine's base port plus the listener's offset.
pub const API: u16 = 1;
pub const DOCKER: u16 = 11;
pub const RAFT: u16 = 21;
pub const NODES: u16 = 31;
const STREAMS: u16 = 50;
const METRICS: u16 = 61;

#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Options {
    /// IP address or host name at which other machines reach this one [default: the address of the
    /// interface with the default route].
    #[arg(long, value_name = "ADDRESS")]
    pub advertise: Option<String>,
    /// Name of the host in the cell [default: the machine's host name].
    #[arg(long)]
    pub name: Option<String>,
    /// Cluster to put the host in [default: the cell's only cluster].
    #[arg(long)]
    pub cluster: Option<String>,
    /// Directory for images, disks and volumes (repeatable). A shared datastore must have the same
    /// name on every host [default: HOST-local=/var/lib/berth/datastore].
    #[arg(long = "datastore", value_name = "NAME=DIR", value_parser = parse_datastore)]
    pub datastores: Vec<(String, PathBuf)>,
    /// Watchdog device, such as /dev/watchdog, that resets the host if its keeper fails.
    #[arg(long, value_name = "DEVICE")]
    pub watchdog: Option<PathBuf>,
    /// Set a key in the node's configuration (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Base port. The services listen on this port plus 1, 11, 21, 31, 50 and 61 [default: 7100].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..=65_400))]
    pub port_base: Option<u16>,
}

pub fn parse_datastore(text: &str) -> Result<(String, PathBuf), String> {
    let (name, path) = text.split_once('=').ok_or("expected NAME=DIR")?;
    Ok((name.to_owned(), std::path::absolute(path).map_err(|error| error.to_string())?))
}

/// The setup options of this machine, with defaults resolved.
pub struct Plan {
    pub layout: Layout,
    pub options: Options,
    pub ip: IpAddr,
    pub name: String,
    /// The name of the datastore that a host without `--datastore` gets.
    pub local_datastore: String,
}

/// Information about the cell that a host's configuration needs.
pub struct Cell {
    pub cluster: String,
    /// Address on which each scheduler listens for nodes, keyed by replica id.
    pub schedulers: BTreeMap<String, String>,
    pub api: String,
    /// Whether a new host may use the `kernel` network driver: true if at most half of the
    /// cluster's hosts use the `switch` driver. A new host follows the majority because VMs cannot
    /// live-migrate between hosts with different drivers.
    pub suits_kernel_driver: bool,
}

/// Contents of the configuration files, by role.
pub type Files = Vec<(Role, String)>;

impl Plan {
    pub fn new(layout: Layout, options: Options) -> Result<Plan> {
        let ip = match &options.advertise {
            Some(host) => names::ip(host).map_err(|reason| anyhow!("--advertise: {reason}"))?,
            None => interfaces::main_address(),
        };
        ensure!(!ip.is_unspecified(), "--advertise: other machines cannot connect to {ip}");
        let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let short = || hostname.split('.').next().unwrap_or_default().to_owned();
        let name = options.name.clone().unwrap_or_else(short);
        Ok(Plan { layout, local_datastore: format!("{name}-local"), name, options, ip })
    }

    pub fn at(&self, offset: u16) -> SocketAddr {
        SocketAddr::new(self.ip, self.port(offset))
    }

    fn port(&self, offset: u16) -> u16 {
        self.options.port_base.unwrap_or(PORT_BASE) + offset
    }

    pub fn datastores(&self) -> Vec<(String, PathBuf)> {
        match self.options.datastores.is_empty() {
            true => vec![(self.local_datastore.clone(), self.layout.state("datastore"))],
            false => self.options.datastores.clone(),
        }
    }

    /// Returns the names at which clients reach this machine.
    pub fn names(&self) -> Vec<String> {
        let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut names = vec![self.ip.to_string()];
        names.extend(
            self.options
                .advertise
                .iter()
                .chain([&hostname])
                .filter_map(|it| berth_cli_base::names::parse_dns_name(it).ok()),
        );
        names.dedup();
        names
    }

    /// Generates a scheduler's configuration. Only a founder can create the cell.
    pub fn scheduler(&self, replica: u64, cluster: &str, is_founder: bool) -> Result<Files> {
        let scheduler = generated::Scheduler {
            replica,
            data: self.layout.state("scheduler"),
            tls: self.tls_files(&format!("scheduler-{replica}")).into(),
            authority: self.layout.authority(),
            names: self.names(),
            raft: self.at(RAFT),
            founders: BTreeMap::from_iter(is_founder.then(|| (replica.to_string(), self.at(RAFT)))),
            nodes: self.at(NODES),
            api: self.at(API),
            docker: self.at(DOCKER),
            forces_tls: true,
            clusters: vec![cluster.to_owned()],
        };
        Ok(vec![text(Role::Scheduler, &scheduler.file())?])
    }

    pub fn host(&self, id: HostId, cell: &Cell) -> Result<Files> {
        let host = generated::Host {
            id,
            name: self.name.clone(),
            cluster: cell.cluster.clone(),
            schedulers: cell.schedulers.clone(),
            tls: self.tls_files(&format!("node-{id}")).into(),
            streams: self.at(STREAMS),
            metrics: self.at(METRICS),
            run: self.layout.run(),
            node_state: self.layout.state("node"),
            switch_state: self.layout.state("switch"),
            assets: super::assets::directory(&self.layout),
            datastores: self.datastores(),
            closed_ports: [API, DOCKER, RAFT, NODES].map(|offset| self.port(offset)).into(),
        };
        let mut node = host.node();
        node["api"] = json!([cell.api]);
        node["cgroup_parent"] = json!(CGROUP);
        let is_chosen = self.options.set.iter().any(|it| it.starts_with("network_driver="));
        if cell.suits_kernel_driver && !is_chosen {
            match self.check_kernel_driver() {
                Ok(()) => node["network_driver"] = json!("kernel"),
                Err(reason) => crate::verbs::output::line(&format!(
                    "Using the slower network driver `switch`: {reason:#}."
                ))?,
            }
        }
        for setting in &self.options.set {
            set(&mut node, setting).with_context(|| format!("--set {setting}"))?;
        }
        let mut keeper = generated::Host::keeper(&node);
        if let Some(watchdog) = &self.options.watchdog {
            keeper["watchdog"] = json!(watchdog);
        }
        let switch = host.switch(&node);
        // List the node's configuration file last so that it is written last: once it exists, the
        // machine counts as set up as a host.
        Ok(vec![
            text(Role::Keeper, &keeper)?,
            text(Role::Switch, &switch)?,
            text(Role::Node, &node)?,
        ])
    }

    fn check_kernel_driver(&self) -> Result<()> {
        ensure!(
            self.layout.root.as_os_str() == "/",
            "with --root, another node may own the bridges"
        );
        ensure!(!firewall_sees_bridges(), "this machine's firewall filters bridged traffic");
        probe_kernel_driver().context("cannot create taps and nftables rules")
    }

    /// Generates a host configuration with a placeholder cell and host id, for validation before
    /// the real values are known.
    pub fn placeholder_host(&self) -> Result<Files> {
        let cell = Cell {
            cluster: self.options.cluster.clone().unwrap_or_else(|| DEFAULT.to_owned()),
            schedulers: [("1".to_owned(), self.at(NODES).to_string())].into(),
            api: format!("https://{}", self.at(API)),
            suits_kernel_driver: false,
        };
        self.host(HostId::from_bytes([1; 16]), &cell)
    }

    pub fn tls_files(&self, stem: &str) -> TlsFiles {
        let file = |name: String| self.layout.etc().join(name);
        let (certificate, key) = (file(format!("{stem}.pem")), file(format!("{stem}.key")));
        TlsFiles { ca: file("ca.pem".to_owned()), certificate, key }
    }

    /// Parses the generated configuration files in the same way as the berth processes that will
    /// read them.
    pub fn parse(&self, files: &Files) -> Result<doctor::Machine> {
        let mut machine = doctor::Machine::default();
        for (role, text) in files {
            machine.add(*role, &self.layout.config(*role), text)?;
        }
        machine.own_datastore =
            self.options.datastores.is_empty().then(|| self.layout.state("datastore"));
        Ok(machine)
    }

    pub fn write(&self, files: &Files) -> Result<()> {
        for (role, text) in files {
            if *role == Role::Node && self.options.datastores.is_empty() {
                let datastore = self.layout.state("datastore");
                std::fs::create_dir_all(&datastore)
                    .with_context(|| format!("cannot create {}", datastore.display()))?;
            }
            let file = self.layout.config(*role);
            replace_file(&file, text.as_bytes())?;
            // Mode 0600, because the operator may add backup store credentials to the file.
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600))?;
        }
        Ok(())
    }
}

fn text(role: Role, file: &Value) -> Result<(Role, String)> {
    let table = toml::to_string(file).with_context(|| format!("cannot write {role}.toml"))?;
    Ok((role, format!("# `berth config example --role {role}` explains every key.\n\n{table}")))
}

/// Applies a `KEY=VALUE` setting. A value that is not valid TOML is taken as a string.
fn set(file: &mut Value, setting: &str) -> Result<()> {
    let (key, text) = setting.split_once('=').context("expected KEY=VALUE")?;
    let value = toml::from_str::<Value>(&format!("value = {text}"));
    let mut target = file;
    for name in key.split('.') {
        ensure!(target.is_object() || target.is_null(), "`{name}` is not in a table");
        target = &mut target[name];
    }
    *target = value.map_or_else(|_| text.into(), |table| table["value"].clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(set: &[&str]) -> Plan {
        let set = set.iter().map(|text| (*text).to_owned()).collect();
        let (advertise, name) = (Some("192.0.2.7".to_owned()), Some("h7".to_owned()));
        let options = Options { advertise, name, set, ..Options::default() };
        Plan::new(Layout { root: "/".into() }, options).unwrap()
    }

    #[test]
    fn generated_config_is_valid_and_public_listeners_use_tls() {
        let plan = plan(&[]);
        let files =
            [plan.scheduler(1, DEFAULT, true).unwrap(), plan.placeholder_host().unwrap()].concat();
        let machine = plan.parse(&files).unwrap();
        let (scheduler, node) = (machine.scheduler.unwrap(), machine.node.unwrap());
        assert_eq!((scheduler.api.tls, scheduler.docker.tls), (Some(true), Some(true)));
        assert!(node.metrics_listen.ip() == node.stream_listen.ip() && !node.allow_unconfined);
        assert_eq!(node.datastores, machine.keeper.unwrap().datastores);
        assert!(machine.switch.unwrap().own_ports.contains(&scheduler.raft.listen.port()));
    }

    #[test]
    fn set_flag_accepts_toml_or_string_and_rejects_invalid_settings() {
        let node = |set: &[&str]| {
            let plan = plan(set);
            anyhow::Ok(plan.parse(&plan.placeholder_host()?)?.node.unwrap())
        };
        let set = node(&["clones.idle=1", "labels.rack=r\"1", "domain=['zone=a']"]).unwrap();
        assert_eq!((set.clones.idle, set.labels["rack"].as_str()), (1, "r\"1"));
        assert_eq!(set.domain, ["zone=a"]);
        for invalid in ["clones.idel=1", "cluster.x=1", "clones"] {
            assert!(node(&[invalid]).is_err(), "{invalid}");
        }
    }
}
