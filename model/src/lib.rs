//! The data model of berth: the objects of the fleet, commands, observations, and the messages that
//! carry them between processes.
//!
//! The crate is pure: it has no IO, clock or RNG of its own. `berth-wire` encodes everything that
//! is stored or sent. The types of this crate are format version 3, which golden bytes in the tests
//! pin. The JSON types of `/v1` are separate, in `view`.

pub mod assignment;
pub mod auth;
pub mod availability;
pub mod builder;
pub mod cell_balancing;
pub mod change;
pub mod cluster;
pub mod command;
mod compat;
pub mod container;
pub mod disk_copy;
pub mod docker_event;
pub mod docker_socket;
pub mod endpoint;
pub mod endpoint_policy;
pub mod event;
pub mod extension;
pub mod feature_level;
pub mod file_disk;
pub mod files;
pub mod guest;
pub mod handover;
pub mod ids;
pub mod image;
pub mod meta;
pub mod migration;
pub mod missing_disk;
pub mod mobility;
pub mod monitoring;
pub mod network;
pub mod notation;
pub mod placement;
pub mod pod;
pub mod protection;
pub mod recovery;
pub mod rejection;
pub mod replaced_disk;
pub mod report;
pub mod revision;
pub mod rolling;
pub mod secret;
pub mod selector;
pub mod self_check;
pub mod service;
pub mod session;
pub mod set_digest;
pub mod shared_volume;
pub mod stream;
pub mod system_vm;
pub mod tables;
pub mod units;
pub mod view;
pub mod volume;
pub mod volume_creation;
pub mod volume_data;

pub use assignment::{Assignment, AssignmentUpdate, RunOrder, VmOrder, Want};
pub use auth::token::{Access, Credential, Grant, Token};
pub use change::Change;
pub use cluster::datastore::{Datastore, DatastoreFault};
pub use cluster::host::{Host, HostAllocations, HostFacts, HostState, NumaNodes, Supply};
pub use cluster::{Admission, Cluster, ClusterPolicy, Strategy};
pub use command::{Command, CommandBody};
pub use container::confinement::{Confinement, Limits};
pub use container::exec::{ExecSpec, ExecState, ExecStatus};
pub use container::health::{Health, HealthCheck, HealthReport};
pub use container::log_driver::LogDriver;
pub use container::restart::{RestartPolicy, Restarts};
pub use container::{ContainerSpec, ContainerVm, Exit, VmState};
pub use docker_event::{DockerAction, DockerEvent, DockerEventBody, DockerEventSubject};
pub use endpoint::{Endpoint, Quota, Usage};
pub use endpoint_policy::{EndpointPolicy, PortRange};
pub use event::{ChangedPart, Event, FleetEventKind, Subject};
pub use extension::{Extension, Record, Setting, SettingKind};
pub use feature_level::FeatureLevel;
pub use ids::{
    BlobDigest, CellId, ClusterId, ContainerId, DatastoreId, EndpointId, Epoch, ExecId, GangId,
    Generation, HostId, IdempotencyKey, ImageId, LayerId, NetworkId, RequestId, ReservationId,
    RuleId, SecretId, ServiceId, TokenId, VolumeId,
};
pub use image::Image;
pub use meta::Meta;
pub use network::{
    Attachments, HostPort, Network, Nic, Protocol, PublishedPort, Rates, Subnet, Subnet6,
    SwitchAddress, Trust,
};
pub use placement::demand::{Demand, DiskDemand, Shares};
pub use placement::explanation::{Explanation, Filter, PlacementRefusal};
pub use placement::reservation::{Placement, PlacementSpec, Reservation, Victim};
pub use placement::rule::{Rule, RuleKind, RuleSpec, Scope, Selector, Strength};
pub use rejection::Rejection;
pub use report::{Fact, FoundVm, Report};
pub use revision::{Incarnation, Revision};
pub use units::{Bytes, MilliCpus, Permille, Resources, Timestamp};
pub use volume::{
    JobReport, JobState, Volume, VolumeJob, VolumeMount, VolumePlace, VolumeSchedule,
    VolumeSnapshot, VolumeState, VolumeStore, VolumeWork,
};

#[doc(hidden)]
pub use crate::compat::in_root::*;
