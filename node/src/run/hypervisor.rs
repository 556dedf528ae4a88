//! Creates the configured hypervisor, with its confinement and its warm pool.

use super::blocking;
use crate::facts::FactsError;
use crate::options::{CloneOptions, GuestEgress, HypervisorKind, NetworkDriver, Settings};
use crate::session::LeaderContact;
use berth_metrics::clones::CloneMetrics;
use berth_metrics::node::NodeMetrics;
use berth_model::endpoint::EndpointDefaults;
use berth_model::{Bytes, Demand};
use berth_node_hypervisor::qemu::clones::{
    ClonesOptions, NetworkBackend, PoolLimits, TemplateKind,
};
use berth_node_hypervisor::qemu::command_line::UserNetwork;
use berth_node_hypervisor::qemu::confinement::{Cgroups, CgroupsOptions, Confiner, Gauges};
use berth_node_hypervisor::qemu::{Qemu, QemuOptions};
use berth_node_hypervisor::simulated::Simulated;
use berth_node_hypervisor::{Hypervisor, LaunchError};
use std::sync::Arc;
use tokio::sync::watch;

/// Creates the confiner for hypervisor processes. The simulated hypervisor has no processes to
/// confine.
pub(super) async fn confiner(
    settings: &Settings,
    metrics: &NodeMetrics,
) -> Result<Confiner, FactsError> {
    match settings.hypervisor {
        HypervisorKind::Simulated => Ok(Confiner::without_groups()),
        HypervisorKind::Qemu => {
            let options = CgroupsOptions {
                parent: settings.cgroup_parent.clone(),
                host_name: settings.host_name.clone(),
                host: settings.host,
                memory: crate::facts::capacity(settings)?.memory,
            };
            let groups = blocking(move || Cgroups::open(&options)).await;
            let gauges =
                Gauges { bound: metrics.vms_bound.clone(), grouped: metrics.vms_grouped.clone() };
            Ok(Confiner::new(groups.map(Arc::new), Some(gauges)))
        }
    }
}

pub(super) async fn hypervisor(
    settings: &Settings,
    confiner: Confiner,
    metrics: CloneMetrics,
) -> Result<Arc<dyn Hypervisor>, LaunchError> {
    let log_limit = Bytes::mib(settings.limits.log_mib);
    match settings.hypervisor {
        HypervisorKind::Simulated => {
            let simulated = Simulated::new(settings.deadlines, log_limit);
            Ok(Arc::new(simulated.with_syslog(settings.syslog.clone())))
        }
        HypervisorKind::Qemu => {
            let options = QemuOptions {
                program: settings.qemu.clone(),
                image_tool: settings.qemu_img.clone(),
                storage_daemon: settings.qemu_storage_daemon.clone(),
                format_tool: settings.mkfs.clone(),
                assets: settings.assets_directory.clone(),
                state_directory: settings.state_directory.clone(),
                accelerator: settings.accelerator,
                user_network: match settings.guest_egress {
                    GuestEgress::Allow => UserNetwork::Open,
                    GuestEgress::LoopbackProtected => UserNetwork::Restricted,
                },
                taps: match settings.network_driver {
                    NetworkDriver::Switch => false,
                    NetworkDriver::Kernel => true,
                },
                deadlines: settings.deadlines,
                log_limit,
                output_buffer_limit: Bytes::mib(settings.limits.output_buffer_mib),
                syslog: settings.syslog.clone(),
                confiner,
                clones: clones(settings, metrics),
                allow_unconfined: settings.allow_unconfined,
            };
            let hypervisor: Arc<dyn Hypervisor> = Qemu::open(options).await?;
            Ok(hypervisor)
        }
    }
}

fn clones(settings: &Settings, metrics: CloneMetrics) -> ClonesOptions {
    let CloneOptions { enabled, idle, most, templates_directory } = settings.clones.clone();
    let default = || settings.state_directory.join("templates");
    // The demand of a container VM with no explicit resources, on a cluster with default settings.
    let default_demand = Demand { memory: EndpointDefaults::default().memory, ..Demand::default() };
    ClonesOptions {
        templates: templates_directory.unwrap_or_else(default),
        spares: settings.run_directory.join("spares"),
        limits: (enabled && most > 0).then_some(PoolLimits { idle, most }),
        usual: Some(TemplateKind {
            vcpus: 1,
            memory: default_demand.memory_class(),
            cpu_model: berth_model::cluster::cpu::AUTO.to_owned(),
            network: NetworkBackend::Switch,
        }),
        metrics,
    }
}

/// Notifies the hypervisor of the VM types that run on the hosts whose leases this node watches, so
/// that it is ready to start them if those hosts fail.
pub(super) async fn prepare_for_failover(
    mut contact: watch::Receiver<LeaderContact>,
    hypervisor: Arc<dyn Hypervisor>,
) {
    while contact.changed().await.is_ok() {
        let lease_watch = contact.borrow_and_update().watch.clone();
        for kind in lease_watch.iter().flat_map(|lease_watch| &lease_watch.expected) {
            hypervisor.expect_kind(kind);
        }
    }
}
