//! The released functions that take Docker's request instead of a [`ContainerDefinition`].

use crate::Invalid;
use crate::container::health::HealthcheckRequest;
use crate::container::log::{self, LogConfigRequest};
use crate::container::request::{CreateRequest, HostConfig, NO_SWAP};
use crate::container::spec::{self, Merged, PlacementScope, Resolved};
use crate::container::{confinement, devices, host_config, tmpfs};
use crate::network::ports;
use berth_model::container::NetworkMode;
use berth_model::container::definition::{
    ContainerDefinition, NetworkDefinition, NicSelection, ProcessDefinition, ResourceDefinition,
};
use berth_model::container::device::Device;
use berth_model::endpoint::EndpointDefaults;
use berth_model::volume::Mount;
use berth_model::{
    Bytes, Confinement, ContainerId, Image, LogDriver, MilliCpus, PublishedPort, RestartPolicy,
};
use std::collections::BTreeMap;

pub mod in_ports {
    use super::*;

    pub fn read(
        request: &CreateRequest,
        image_ports: &[String],
    ) -> Result<Vec<PublishedPort>, Invalid> {
        ports::resolve(&request.decode()?.0.network, image_ports)
    }
}

pub mod in_devices {
    use super::*;

    pub fn read(host: &HostConfig) -> Result<Vec<Device>, Invalid> {
        devices::resolve(&confinement::decode(host)?)
    }
}

pub mod in_log {
    use super::*;

    pub fn read(request: &LogConfigRequest, id: ContainerId) -> Result<LogDriver, Invalid> {
        log::resolve(request.clone().into(), id)
    }
}

pub mod in_confinement {
    use super::*;

    pub fn read(host: &HostConfig) -> Result<Confinement, Invalid> {
        confinement::resolve(confinement::decode(host)?, tmpfs::read(host)?)
    }
}

pub mod in_spec {
    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ContainerOptions {
        pub entrypoint: Option<Vec<String>>,
        pub command: Vec<String>,
        pub environment: Vec<String>,
        pub working_directory: String,
        pub user: String,
        pub hostname: String,
        pub domain_name: String,
        pub tty: bool,
        pub open_stdin: bool,
        pub stdin_once: bool,
        pub stop_signal: Option<u8>,
        pub stop_timeout: Option<u32>,
        pub cpu: Option<MilliCpus>,
        pub memory: Option<Bytes>,
        pub swap: bool,
        pub disk: Option<DiskSize>,
        pub network: Option<NetworkMode>,
        pub auto_remove: bool,
        pub volumes: Vec<String>,
        pub exposed_ports: Vec<String>,
        pub extra_hosts: Vec<(String, String)>,
        pub dns: Vec<String>,
        pub dns_search: Vec<String>,
        pub shm_size: Option<Bytes>,
        pub labels: BTreeMap<String, String>,
        pub confinement: Confinement,
        pub memory_reservation: Option<Bytes>,
        pub cpu_shares: Option<u16>,
        pub shares_warning: Option<String>,
        pub restart: RestartPolicy,
        pub health: HealthcheckRequest,
        pub shell: Vec<String>,
        pub log: LogConfigRequest,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DiskSize(pub Bytes);

    pub fn merge(
        id: ContainerId,
        it: ContainerOptions,
        image: &Image,
        reference: &str,
        defaults: &EndpointDefaults,
        within: PlacementScope,
        document: String,
    ) -> Result<Merged, Invalid> {
        let definition = ContainerDefinition {
            image: reference.to_owned(),
            labels: it.labels,
            process: ProcessDefinition {
                entrypoint: it.entrypoint,
                command: it.command,
                environment: it.environment,
                working_directory: it.working_directory,
                user: it.user,
                tty: it.tty,
                open_stdin: it.open_stdin,
                stdin_once: it.stdin_once,
                stop_signal: it.stop_signal,
                shell: it.shell,
                stop_timeout_seconds: it.stop_timeout,
            },
            resources: ResourceDefinition {
                cpu: it.cpu,
                cpu_shares: it.cpu_shares,
                memory: it.memory,
                memory_reservation: it.memory_reservation,
                shm_size: it.shm_size,
                disk: it.disk.map(|size| size.0),
            },
            network: NetworkDefinition {
                exposed_ports: it.exposed_ports,
                hostname: it.hostname,
                domain_name: it.domain_name,
                extra_hosts: it.extra_hosts,
                dns: it.dns,
                dns_search: it.dns_search,
                ..Default::default()
            },
            health: it.health.decode()?,
            log: it.log.into(),
            restart: it.restart,
            auto_remove: it.auto_remove,
            ..Default::default()
        };
        let (confinement, network) = (it.confinement, it.network.unwrap_or(NetworkMode::Egress));
        let mounts = it.volumes.iter().map(|text| Mount::read(text)).collect();
        let resolved = Resolved { id, confinement, network, mounts, within, document };
        let mut merged = spec::build(definition, resolved, image, defaults)?;
        let warnings =
            [it.swap.then(|| NO_SWAP.to_owned()), it.shares_warning, it.health.warning()];
        merged.warnings.extend(warnings.into_iter().flatten());
        Ok(merged)
    }

    #[doc(hidden)]
    impl CreateRequest {
        pub fn options(&self) -> Result<ContainerOptions, Invalid> {
            let (it, host) = (self.decode()?.0, self.host_config.clone().unwrap_or_default());
            let has_network = it.network.nics != NicSelection::None;
            Ok(ContainerOptions {
                confinement: spec::check(&it)?,
                entrypoint: it.process.entrypoint,
                command: it.process.command,
                environment: it.process.environment,
                working_directory: it.process.working_directory,
                user: it.process.user,
                tty: it.process.tty,
                open_stdin: it.process.open_stdin,
                stdin_once: it.process.stdin_once,
                stop_signal: it.process.stop_signal,
                shell: it.process.shell,
                cpu: it.resources.cpu,
                cpu_shares: it.resources.cpu_shares,
                memory: it.resources.memory,
                memory_reservation: it.resources.memory_reservation,
                shm_size: it.resources.shm_size,
                exposed_ports: it.network.exposed_ports,
                hostname: it.network.hostname,
                domain_name: it.network.domain_name,
                extra_hosts: it.network.extra_hosts,
                dns: it.network.dns,
                dns_search: it.network.dns_search,
                labels: it.labels,
                restart: it.restart,
                auto_remove: it.auto_remove,
                stop_timeout: it.process.stop_timeout_seconds,
                disk: it.resources.disk.map(DiskSize),
                swap: host.asks_for_swap(it.resources.memory)?,
                network: Some(if has_network { NetworkMode::Egress } else { NetworkMode::None }),
                volumes: Vec::new(),
                shares_warning: host
                    .shares_warning(host_config::cpu_shares(it.resources.cpu_shares, None)),
                health: self.healthcheck.clone().unwrap_or_default(),
                log: host.log_config.unwrap_or_default(),
            })
        }
    }
}
