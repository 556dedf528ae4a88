//! The supported fields of the body of `POST /containers/create`.
//!
//! The body is read after `fields` has checked it, so no requested setting is silently ignored.

use super::confinement::{self, UlimitRequest};
use super::devices::DeviceMapping;
use super::health::HealthcheckRequest;
use super::log::LogConfigRequest;
use super::restart::{self, RestartPolicyRequest};
use super::spec::{FOR_EVER, MEMORY_MIN};
use super::{host_config, signal};
use crate::Invalid;
use crate::network::nic::EndpointRequest;
use crate::network::ports::Binding;
use crate::network::{host_gateway, nic, ports};
use crate::volume::mounts::{self, Mount};
use berth_model::container::definition::{
    ContainerDefinition, NetworkDefinition, NicSelection, ProcessDefinition, ResourceDefinition,
};
use berth_model::container::disk_limits::DiskLimits;
use berth_model::{Bytes, MilliCpus, notation};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateRequest {
    pub hostname: Option<String>,
    pub domainname: Option<String>,
    pub user: Option<String>,
    pub attach_stdin: Option<bool>,
    pub attach_stdout: Option<bool>,
    pub attach_stderr: Option<bool>,
    pub exposed_ports: Option<BTreeMap<String, Value>>,
    pub tty: Option<bool>,
    pub open_stdin: Option<bool>,
    pub stdin_once: Option<bool>,
    pub env: Option<Vec<String>>,
    pub cmd: Option<CommandWords>,
    pub image: Option<String>,
    pub volumes: Option<BTreeMap<String, Value>>,
    pub working_dir: Option<String>,
    pub entrypoint: Option<CommandWords>,
    pub network_disabled: Option<bool>,
    pub mac_address: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub stop_signal: Option<String>,
    pub stop_timeout: Option<i64>,
    pub healthcheck: Option<HealthcheckRequest>,
    pub shell: Option<Vec<String>>,
    /// `OnBuild` and `ArgsEscaped` have no effect and are only echoed by inspect.
    pub on_build: Option<Vec<String>>,
    pub args_escaped: Option<bool>,
    pub host_config: Option<HostConfig>,
    pub networking_config: Option<NetworkingConfig>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    pub memory: Option<i64>,
    pub memory_swap: Option<i64>,
    pub memory_swappiness: Option<i64>,
    pub cpu_period: Option<i64>,
    pub cpu_quota: Option<i64>,
    pub nano_cpus: Option<i64>,
    pub binds: Option<Vec<String>>,
    pub mounts: Option<Vec<Mount>>,
    pub devices: Option<Vec<DeviceMapping>>,
    pub device_cgroup_rules: Option<Vec<String>>,
    pub volume_driver: Option<String>,
    pub volumes_from: Option<Vec<String>>,
    #[serde(rename = "ContainerIDFile")]
    pub container_id_file: Option<String>,
    pub network_mode: Option<String>,
    pub links: Option<Vec<String>>,
    pub port_bindings: Option<BTreeMap<String, Option<Vec<Binding>>>>,
    pub publish_all_ports: Option<bool>,
    pub privileged: Option<bool>,
    pub auto_remove: Option<bool>,
    pub console_size: Option<[u16; 2]>,
    pub dns: Option<Vec<String>>,
    pub dns_search: Option<Vec<String>>,
    pub extra_hosts: Option<Vec<String>>,
    pub storage_opt: Option<BTreeMap<String, String>>,
    pub shm_size: Option<i64>,
    pub blkio_device_read_bps: Option<Vec<ThrottleDevice>>,
    pub blkio_device_write_bps: Option<Vec<ThrottleDevice>>,
    #[serde(rename = "BlkioDeviceReadIOps")]
    pub blkio_device_read_iops: Option<Vec<ThrottleDevice>>,
    #[serde(rename = "BlkioDeviceWriteIOps")]
    pub blkio_device_write_iops: Option<Vec<ThrottleDevice>>,
    pub cpu_shares: Option<i64>,
    pub cpuset_cpus: Option<String>,
    pub memory_reservation: Option<i64>,
    pub pids_limit: Option<i64>,
    pub init: Option<bool>,
    pub ulimits: Option<Vec<UlimitRequest>>,
    pub restart_policy: Option<RestartPolicyRequest>,
    pub log_config: Option<LogConfigRequest>,
    pub cap_add: Option<Vec<String>>,
    pub cap_drop: Option<Vec<String>>,
    pub dns_options: Option<Vec<String>>,
    pub group_add: Option<Vec<String>>,
    pub oom_score_adj: Option<i64>,
    pub readonly_rootfs: Option<bool>,
    pub security_opt: Option<Vec<String>>,
    pub tmpfs: Option<BTreeMap<String, String>>,
    pub sysctls: Option<BTreeMap<String, String>>,
    pub masked_paths: Option<Vec<String>>,
    pub readonly_paths: Option<Vec<String>>,
    /// `Annotations`, `CpuCount` and `CpuPercent` have no effect and are only echoed by inspect.
    pub annotations: Option<BTreeMap<String, String>>,
    pub cpu_count: Option<i64>,
    pub cpu_percent: Option<i64>,
}

/// A disk limit. The path names a device of the client's usual host, so the limit applies to all
/// disks of the VM. A rate of zero sets no limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ThrottleDevice {
    pub path: Option<String>,
    pub rate: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkingConfig {
    pub endpoints_config: Option<BTreeMap<String, Option<EndpointRequest>>>,
}

/// A command line: a list of words, or a single string that counts as one word.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandWords(pub Vec<String>);

impl<'de> Deserialize<'de> for CommandWords {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Form {
            One(String),
            Many(Vec<String>),
        }
        Ok(match Form::deserialize(deserializer)? {
            Form::One(word) => CommandWords(vec![word]),
            Form::Many(words) => CommandWords(words),
        })
    }
}

const CPU_PERIOD_DEFAULT: u64 = 100_000;

/// The warning that Docker Engine gives on a host without swap accounting.
pub const NO_SWAP: &str = "Your kernel does not support swap limit capabilities or the cgroup is not \
     mounted. Memory limited without swap.";

impl CreateRequest {
    /// Deserializes a body that passed `fields::check_container_create`.
    pub fn read(checked: Value) -> Result<Self, Invalid> {
        serde_json::from_value(checked)
            .map_err(|error| Invalid::bad(format!("invalid container configuration: {error}")))
    }

    pub fn is_privileged(&self) -> bool {
        self.host_config.as_ref().is_some_and(|host| host.privileged == Some(true))
    }

    /// Returns the definition, with warnings about the settings that it cannot represent exactly.
    pub fn decode(&self) -> Result<(ContainerDefinition, Vec<String>), Invalid> {
        let default_host = HostConfig::default();
        let host = self.host_config.as_ref().unwrap_or(&default_host);
        if host.annotations.as_ref().is_some_and(|all| all.contains_key("")) {
            return Err(Invalid::bad(
                "invalid Annotations: the empty string is not permitted as an annotation key",
            ));
        }
        let resources = host.resources()?;
        let mut labels = self.labels.clone().unwrap_or_default();
        DiskLimits::check(&labels).map_err(Invalid::bad)?;
        host.disk_limits().lower(&mut labels);
        let health = self.healthcheck.clone().unwrap_or_default();
        let warnings = [
            host.asks_for_swap(resources.memory)?.then(|| NO_SWAP.to_owned()),
            host.shares_warning(host_config::cpu_shares(resources.cpu_shares, None)),
            health.warning(),
        ];
        let definition = ContainerDefinition {
            image: self.image.clone().unwrap_or_default(),
            labels,
            process: self.process()?,
            resources,
            network: self.network(host)?,
            confinement: confinement::decode(host)?,
            storage: mounts::decode(self)?,
            health: health.decode()?,
            log: host.log_config.clone().unwrap_or_default().into(),
            restart: restart::read(&host.restart_policy.clone().unwrap_or_default())?,
            auto_remove: host.auto_remove.unwrap_or(false),
        };
        Ok((definition, warnings.into_iter().flatten().collect()))
    }

    fn process(&self) -> Result<ProcessDefinition, Invalid> {
        let stop_signal = self.stop_signal.as_deref().filter(|it| !it.is_empty());
        Ok(ProcessDefinition {
            entrypoint: self.entrypoint.clone().map(|words| words.0),
            command: self.cmd.clone().map(|words| words.0).unwrap_or_default(),
            environment: self.env.clone().unwrap_or_default(),
            working_directory: self.working_dir.clone().unwrap_or_default(),
            user: self.user.clone().unwrap_or_default(),
            tty: self.tty.unwrap_or(false),
            open_stdin: self.open_stdin.unwrap_or(false),
            stdin_once: self.stdin_once.unwrap_or(false),
            stop_signal: stop_signal.map(signal::parse).transpose()?,
            stop_timeout_seconds: self.stop_timeout.map(|s| u32::try_from(s).unwrap_or(FOR_EVER)),
            shell: self.shell.clone().unwrap_or_default(),
        })
    }

    fn network(&self, host: &HostConfig) -> Result<NetworkDefinition, Invalid> {
        let (nics, hosts) = (self.nics(host)?, host.extra_hosts.iter().flatten());
        Ok(NetworkDefinition {
            ports: if nics == NicSelection::None { Vec::new() } else { ports::decode(host)? },
            nics,
            exposed_ports: self.exposed_ports.iter().flat_map(|all| all.keys().cloned()).collect(),
            publish_all: host.publish_all_ports.unwrap_or(false),
            hostname: self.hostname.clone().unwrap_or_default(),
            domain_name: self.domainname.clone().unwrap_or_default(),
            extra_hosts: hosts.map(|line| extra_host(line)).collect::<Result<_, _>>()?,
            dns: host.dns.clone().unwrap_or_default(),
            dns_search: host.dns_search.clone().unwrap_or_default(),
        })
    }

    /// Returns the rows and columns of the client's terminal, if the request includes them.
    pub fn console_size(&self) -> Option<(u16, u16)> {
        let [rows, columns] = self.host_config.as_ref()?.console_size?;
        (rows > 0 && columns > 0).then_some((rows, columns))
    }

    fn nics(&self, host: &HostConfig) -> Result<NicSelection, Invalid> {
        let mode = host.network_mode.as_deref().unwrap_or_default();
        let disabled = self.network_disabled.unwrap_or(false) || mode == "none";
        let named = self.networking_config.iter().flat_map(|c| c.endpoints_config.iter().flatten());
        for (name, _) in named {
            if disabled != (name == "none") {
                return Err(Invalid::bad(format!(
                    "conflicting options: network mode {mode:?} and a connection to {name:?}"
                )));
            }
        }
        if !disabled {
            return nic::requested_networks(self).map(NicSelection::Networks);
        }
        let binds = host.port_bindings.iter().flat_map(BTreeMap::values).flatten();
        if host.publish_all_ports.unwrap_or(false) || binds.flatten().next().is_some() {
            return Err(Invalid::bad(
                "conflicting options: a container without networks cannot publish ports; leave -p \
                 and -P out, or give it a network",
            ));
        }
        Ok(NicSelection::None)
    }
}

impl HostConfig {
    fn disk_limits(&self) -> DiskLimits {
        let lists = [
            &self.blkio_device_read_bps,
            &self.blkio_device_write_bps,
            &self.blkio_device_read_iops,
            &self.blkio_device_write_iops,
        ];
        DiskLimits::from_rates(lists.map(|list| {
            list.iter().flatten().filter_map(|device| device.rate).filter(|rate| *rate > 0).min()
        }))
    }

    fn resources(&self) -> Result<ResourceDefinition, Invalid> {
        Ok(ResourceDefinition {
            memory: self.memory()?,
            cpu_shares: self.cpu_shares()?,
            cpu: self.cpu()?,
            disk: self.disk()?,
            shm_size: match self.shm_size.unwrap_or(0) {
                0 => None,
                ..0 => return Err(Invalid::bad("SHM size can not be less than 0")),
                size => Some(bytes("ShmSize", size)?),
            },
            memory_reservation: self.memory_reservation()?,
        })
    }

    pub fn memory_reservation(&self) -> Result<Option<Bytes>, Invalid> {
        match self.memory_reservation.unwrap_or(0) {
            0 => Ok(None),
            memory => match bytes("MemoryReservation", memory)? {
                small if small < MEMORY_MIN => {
                    Err(Invalid::bad("Minimum memory reservation allowed is 6MB"))
                }
                memory => Ok(Some(memory)),
            },
        }
    }

    pub fn cpu_shares(&self) -> Result<Option<u16>, Invalid> {
        let shares = self.cpu_shares.unwrap_or(0);
        if shares == 0 {
            return Ok(None);
        }
        if shares < 0 {
            let text = format!("invalid CPU shares ({shares}): value must be a positive integer");
            return Err(Invalid::bad(text));
        }
        let ours = u64::try_from(shares).ok().and_then(our_shares);
        let ours = ours.and_then(|ours| u16::try_from(ours).ok());
        ours.filter(|ours| (1..=10_000).contains(ours)).map(Some).ok_or_else(|| {
            Invalid::bad(format!("CpuShares must be from 2 to 102400, but is {shares}"))
        })
    }

    /// Returns a warning for the client if the requested `CpuShares` differ from `counted`, the
    /// value after rounding to berth's coarser scale.
    pub fn shares_warning(&self, counted: u64) -> Option<String> {
        let requested =
            self.cpu_shares.filter(|requested| u64::try_from(*requested) != Ok(counted))?;
        Some(format!(
            "CpuShares {requested} is rounded to {counted}: shares are stored in hundredths \
             of 1024"
        ))
    }

    pub fn memory(&self) -> Result<Option<Bytes>, Invalid> {
        match self.memory.unwrap_or(0) {
            0 => Ok(None),
            memory => bytes("Memory", memory).map(Some),
        }
    }

    /// Whether the request asks for swap in addition to `memory`. Container VMs have no swap.
    pub fn asks_for_swap(&self, memory: Option<Bytes>) -> Result<bool, Invalid> {
        let memory_and_swap = match self.memory_swap.unwrap_or(0) {
            0 => return Ok(false),
            // -1 requests unlimited swap.
            -1 => return Ok(true),
            memory_and_swap => bytes("MemorySwap", memory_and_swap)?,
        };
        match memory {
            None => Err(Invalid::bad(
                "You should always set the Memory limit when using Memoryswap limit, see usage",
            )),
            Some(memory) if memory_and_swap < memory => Err(Invalid::bad(
                "Minimum memoryswap limit should be larger than memory limit, see usage",
            )),
            Some(memory) => Ok(memory_and_swap > memory),
        }
    }

    pub fn cpu(&self) -> Result<Option<MilliCpus>, Invalid> {
        let nano = self.nano_cpus.unwrap_or(0);
        let quota = self.cpu_quota.unwrap_or(0);
        let period = self.cpu_period.unwrap_or(0);
        if nano != 0 && (quota > 0 || period != 0) {
            let other = if period == 0 { "Quota" } else { "Period" };
            return Err(Invalid::bad(format!(
                "Conflicting options: Nano CPUs and CPU {other} cannot both be set"
            )));
        }
        if nano != 0 {
            return match u64::try_from(nano) {
                Ok(nano) if nano >= 10_000_000 => {
                    exact_milli(nano, 1_000_000_000, "--cpus").map(Some)
                }
                Ok(_) | Err(_) => Err(Invalid::bad("range of CPUs is from 0.01 up")),
            };
        }
        let period = match period {
            0 => CPU_PERIOD_DEFAULT,
            1_000..=1_000_000 => period.unsigned_abs(),
            _ => {
                return Err(Invalid::bad(
                    "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. \
                     1000000)",
                ));
            }
        };
        // A `CpuQuota` of 0 or -1 sets no CPU limit, even if `CpuPeriod` is set.
        let Ok(quota @ 1..) = u64::try_from(quota) else { return Ok(None) };
        if quota < 1_000 {
            return Err(Invalid::bad("CPU cfs quota can not be less than 1ms (i.e. 1000)"));
        }
        exact_milli(quota, period, "--cpu-quota divided by --cpu-period").map(Some)
    }

    fn disk(&self) -> Result<Option<Bytes>, Invalid> {
        let mut disk = None;
        for (name, value) in self.storage_opt.iter().flatten() {
            if name != "size" {
                return Err(Invalid::bad(format!(
                    "unknown storage option {name}; only size is supported"
                )));
            }
            disk = Some(size(value)?);
        }
        Ok(disk)
    }
}

/// Rejects a namespace mode that Docker does not define. `body` is a create request before `fields`
/// has checked it, which would report such a typing error as an unsupported feature.
pub fn check_namespace_modes(body: &Value) -> Result<(), Invalid> {
    let namespaces: [(&str, &str, &[&str]); 4] = [
        ("IpcMode", "IPC", &["host", "none", "private", "shareable", "container:"]),
        ("PidMode", "PID", &["host", "container:"]),
        ("UTSMode", "UTS", &["host"]),
        ("CgroupnsMode", "cgroup namespace", &["host", "private"]),
    ];
    for (field, title, modes) in namespaces {
        let mode = body["HostConfig"][field].as_str().unwrap_or_default();
        let kind = mode.split_inclusive(':').next().unwrap_or_default();
        if !mode.is_empty() && !modes.iter().any(|known| known.eq_ignore_ascii_case(kind)) {
            return Err(Invalid::bad(format!("invalid {title} mode: {mode}")));
        }
    }
    Ok(())
}

/// Parses the value of a boolean option, in the spellings that Docker Engine accepts.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Converts Docker's CPU shares to berth's scale, on which Docker's default of 1,024 is 100. Shares
/// are relative weights, so the scale does not affect scheduling.
pub fn our_shares(docker_shares: u64) -> Option<u64> {
    docker_shares.checked_mul(100).map(|shares| shares.div_ceil(1024))
}

/// Converts `numerator / denominator` CPUs to thousandths of a CPU. Fails if the conversion would
/// need rounding.
fn exact_milli(numerator: u64, denominator: u64, option: &str) -> Result<MilliCpus, Invalid> {
    let scaled = numerator.saturating_mul(1000);
    if scaled.is_multiple_of(denominator) && scaled < u64::MAX {
        Ok(MilliCpus(scaled / denominator))
    } else {
        Err(Invalid::bad(format!("{option} must be a whole number of thousandths of a CPU")))
    }
}

fn bytes(name: &str, value: i64) -> Result<Bytes, Invalid> {
    u64::try_from(value)
        .map(Bytes)
        .map_err(|_| Invalid::bad(format!("{name} must not be negative, but is {value}")))
}

/// Parses a positive size such as `10G`, `512m` or `1048576`.
pub fn size(text: &str) -> Result<Bytes, Invalid> {
    let invalid = || Invalid::bad(format!("invalid size: {text:?}; write it as 10G or 512M"));
    notation::size(text, Bytes(1)).filter(|size| size.0 > 0).ok_or_else(invalid)
}

/// Parses an `--add-host` entry of the form `name:address`.
pub fn extra_host(line: &str) -> Result<(String, String), Invalid> {
    let (name, address) = line
        .split_once([':', '='])
        .filter(|(name, _)| !name.is_empty())
        .ok_or_else(|| Invalid::bad(format!("bad format for add-host: {line:?}")))?;
    let bare = host_gateway::resolve(address).trim_start_matches('[').trim_end_matches(']');
    match bare.parse::<std::net::IpAddr>() {
        Ok(address) => Ok((name.to_owned(), address.to_string())),
        Err(_) => Err(Invalid::bad(format!("invalid IP address in add-host: {address:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::spec::{ContainerOptions, DiskSize};
    use berth_model::container::NetworkMode;
    use serde_json::json;

    fn options(body: Value) -> Result<ContainerOptions, Invalid> {
        CreateRequest::read(body)?.options()
    }

    fn host(member: &str, value: Value) -> Result<ContainerOptions, Invalid> {
        options(json!({"HostConfig": {member: value}}))
    }

    #[test]
    fn command_may_be_list_or_string() {
        assert_eq!(options(json!({"Cmd": "a b"})).unwrap().command, ["a b"]);
        assert_eq!(options(json!({"Cmd": ["a", "b"]})).unwrap().command, ["a", "b"]);
        assert_eq!(options(json!({"Cmd": null})).unwrap().command, [""; 0]);
        assert_eq!(options(json!({"Entrypoint": []})).unwrap().entrypoint, Some(vec![]));
    }

    #[test]
    fn only_undefined_namespace_modes_are_invalid() {
        let check =
            |field: &str, mode: &str| check_namespace_modes(&json!({"HostConfig": {field: mode}}));
        for mode in ["", "host", "container:web"] {
            assert_eq!(check("PidMode", mode), Ok(()), "{mode}");
        }
        assert_eq!(check("PidMode", "container"), Err(Invalid::bad("invalid PID mode: container")));
        assert_eq!(check("UTSMode", "private"), Err(Invalid::bad("invalid UTS mode: private")));
        assert_eq!(check_namespace_modes(&json!({"HostConfig": []})), Ok(()));
    }

    #[test]
    fn cpu_limit_must_be_whole_millicpus() {
        let cpu = |member, value: i64| host(member, json!(value)).map(|w| w.cpu);
        assert_eq!(cpu("NanoCpus", 1_500_000_000).unwrap(), Some(MilliCpus(1500)));
        assert_eq!(cpu("NanoCpus", 0).unwrap(), None);
        assert!(cpu("NanoCpus", 1).is_err());
        assert!(cpu("NanoCpus", 100_000_001).is_err());
        assert_eq!(cpu("CpuQuota", 50_000).unwrap(), Some(MilliCpus(500)));
        assert_eq!(cpu("CpuQuota", -1).unwrap(), None);
        let both = json!({"HostConfig": {"NanoCpus": 1_000_000_000, "CpuQuota": 50_000}});
        assert!(options(both).unwrap_err().to_string().starts_with("Conflicting options"));
    }

    #[test]
    fn cpu_period_is_validated_without_quota() {
        let cpu = |period: i64| host("CpuPeriod", json!(period)).map(|options| options.cpu);
        assert_eq!(cpu(50_000), Ok(None));
        for period in [-3, 999, 1_000_001] {
            assert!(cpu(period).unwrap_err().to_string().starts_with("CPU cfs period"), "{period}");
        }
    }

    #[test]
    fn rounded_cpu_shares_produce_warning() {
        let check = |shares: i64| host("CpuShares", json!(shares)).unwrap().shares_warning;
        let warning = "CpuShares 2 is rounded to 10: shares are stored in hundredths of 1024";
        assert_eq!(check(2).as_deref(), Some(warning));
        assert!(check(1000).is_some());
        for exact in [0, 10, 512, 1024, 2048] {
            assert_eq!(check(exact), None, "{exact}");
        }
    }

    #[test]
    fn swap_request_is_detected_and_validated() {
        let both = |memory: i64, swap: i64| {
            let host = json!({"Memory": memory << 20, "MemorySwap": swap});
            options(json!({"HostConfig": host})).map(|options| options.swap)
        };
        assert_eq!(both(64, 64 << 20), Ok(false));
        assert_eq!(both(64, 0), Ok(false));
        assert_eq!(both(64, 128 << 20), Ok(true));
        assert_eq!(both(64, -1), Ok(true));
        assert_eq!(both(0, -1), Ok(true));
        assert!(both(64, 32 << 20).unwrap_err().to_string().starts_with("Minimum memoryswap"));
        assert!(both(0, 64 << 20).is_err() && both(64, -2).is_err());
    }

    #[test]
    fn sizes_and_extra_hosts_are_validated() {
        let disk = |text: &str| host("StorageOpt", json!({"size": text})).map(|w| w.disk);
        assert_eq!(disk("10G").unwrap(), Some(DiskSize(Bytes::gib(10))));
        assert!(disk("ten").is_err() && disk("10X").is_err() && disk("99999999999T").is_err());
        assert!(host("StorageOpt", json!({"dm.basesize": "1"})).is_err());
        let hosts = host("ExtraHosts", json!(["a:1.2.3.4", "b=::1"])).unwrap().extra_hosts;
        assert_eq!(hosts, [("a".into(), "1.2.3.4".into()), ("b".into(), "::1".into())]);
        assert!(host("ExtraHosts", json!(["a"])).is_err());
        let gateway = host("ExtraHosts", json!(["a:host-gateway"])).unwrap().extra_hosts;
        assert_eq!(gateway, [("a".into(), "169.254.1.2".into())]);
        assert!(host("Memory", json!(-1)).is_err());
        assert!(host("ShmSize", json!(-1)).is_err());
        assert!(host("Binds", json!("x")).is_err());
    }

    #[test]
    fn network_mode_none_and_network_disabled_are_equivalent() {
        assert_eq!(host("NetworkMode", json!("none")).unwrap().network, Some(NetworkMode::None));
        let disabled = options(json!({"NetworkDisabled": true})).unwrap();
        assert_eq!(disabled.network, Some(NetworkMode::None));
        let conflict = json!({"HostConfig": {"NetworkMode": "none"},
            "NetworkingConfig": {"EndpointsConfig": {"bridge": {}}}});
        assert!(options(conflict).is_err());
    }
}
