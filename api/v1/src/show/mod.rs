//! Converts the fleet's objects to the JSON resources of `/v1`.

mod container_vm;
mod explanation;
mod incident;
mod migration;
mod names;
mod owner;
mod reservation;
mod rule;
mod service;
mod service_spec;
mod spec;
mod supply;
mod token;
mod volume;

pub use container_vm::{container_vm, container_vm_counts, container_vm_in_full, pod, state_name};
pub use explanation::explanation;
pub use incident::{availability, incident, why_down};
pub use migration::{advice, host_drain, migration};
pub use names::{
    cell_name, cluster_name, datastore_name, endpoint_name, host_name, meta, resources,
};
pub use owner::{cluster, cluster_policy, endpoint, image, quotas};
pub use reservation::{decision, demand, place, reservation, victim};
pub use rule::{rule, rule_spec, selector};
pub use service::{secret, service, service_in_full, task};
pub use service_spec::service_spec;
pub use spec::nic;
pub use supply::{condition, datastore, host, host_conditions, is_drained, networks};
pub use token::token;
pub use volume::{volume, volume_schedule, volume_store};
