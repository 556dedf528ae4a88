//! Typed settings that extend the stored records.
//!
//! The encoding of a record is positional, so a new field changes its format. A [`Setting`] is
//! tagged, so a new one needs neither a new command nor a new snapshot version.

use crate::Resources;
use crate::auth::credentials::{Certificates, Signing};
use crate::auth::sign_in::{Accounts, SignIn};
use crate::cell_balancing::CellBalancing;
use crate::container::disk_limits::DiskLimits;
use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, EndpointId, Epoch, HostId, NetworkId, RuleId, ServiceId,
    VolumeId,
};
use crate::protection::{Admitted, KnownBackups};
use crate::recovery::Hold;
use crate::replaced_disk::DeltaHistory;
use crate::rolling::RollingMaintenance;
use crate::self_check::{ClockJump, SchedulerReport};
use crate::service::{Frontend, Task};
use crate::units::{Bytes, MilliCpus, Timestamp};
use crate::volume_data::{Contents, RestoreSource};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The key of a record that can have an [`Extension`]. The order of the variants is the stored
/// format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Record {
    Cluster(ClusterId),
    Endpoint(EndpointId),
    ContainerVm(ContainerId),
    Rule(RuleId),
    Network(NetworkId),
    /// A volume store, by endpoint and label.
    VolumeStore(EndpointId, String),
    /// A volume schedule, by endpoint and name.
    VolumeSchedule(EndpointId, String),
    Service(ServiceId),
    Cell,
    Host(HostId),
    Datastore(DatastoreId),
    Volume(VolumeId),
}

/// Defines [`Setting`] and [`SettingKind`] from rows of the form `Variant: LEVEL for [records];`.
macro_rules! settings {
    ($($(#[$doc:meta])* $name:ident $(($value:ty))?: $level:ident for [$records:pat];)*) => {
        /// One setting of a record. The index of the variant is the stored tag, so variants are
        /// only appended.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Setting {
            $($(#[$doc])* $name $(($value))?,)*
        }

        /// The variant of a [`Setting`], without its value.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum SettingKind {
            $($name,)*
        }

        impl Setting {
            pub const fn kind(&self) -> SettingKind {
                match self {
                    $(Setting::$name { .. } => SettingKind::$name,)*
                }
            }
        }

        impl SettingKind {
            /// Returns the feature level from which every replica can decode the setting.
            pub const fn level(self) -> FeatureLevel {
                match self {
                    $(SettingKind::$name => FeatureLevel::$level,)*
                }
            }

            /// Whether a record of this kind can have the setting.
            pub const fn fits(self, record: &Record) -> bool {
                match self {
                    $(SettingKind::$name => matches!(record, $records),)*
                }
            }
        }
    };
}

settings! {
    /// An endpoint allows privileged containers, or a container VM is one. A container VM gets
    /// this setting only when it is created.
    Privileged: EXTENSIONS for [Record::Endpoint(_) | Record::ContainerVm(_)];
    BuilderImage(String): EXTENSIONS for [Record::Endpoint(_)];
    BuilderCpu(MilliCpus): EXTENSIONS for [Record::Endpoint(_)];
    BuilderMemory(Bytes): EXTENSIONS for [Record::Endpoint(_)];
    /// The endpoint's new container VMs boot from scratch instead of from a template VM.
    ColdBoot: EXTENSIONS for [Record::Endpoint(_)];
    /// `docker inspect` omits the placement labels, such as `berth.host`.
    HiddenPlacementLabels: EXTENSIONS for [Record::Endpoint(_)];
    /// `berth apply` created the object.
    Applied: EXTENSIONS for [_];
    /// The cluster's current or last rolling maintenance. Only the command `RollMaintenance` changes it.
    RollingMaintenance(Arc<RollingMaintenance>): HOST_GROUPS for [Record::Cluster(_)];
    /// The highest disk limits of the endpoint's new container VMs.
    DiskLimits(DiskLimits): HOST_GROUPS for [Record::Endpoint(_)];
    CellBalancing(CellBalancing): HOST_GROUPS for [Record::Cluster(_)];
    /// The container VM is a task of a service. Only the steps of that service change it.
    Task(Task): SERVICES for [Record::ContainerVm(_)];
    /// An operator created this incarnation, from the cell's state at this time.
    RecoveredFrom(Timestamp): SAFEGUARDS for [Record::Cell];
    /// The datastore has been scanned since the last restore.
    Scanned: SAFEGUARDS for [Record::Datastore(_)];
    /// Only the backup says that the container VM should run. On the cell: the roll call in progress has
    /// given a host up.
    Unconfirmed: SAFEGUARDS for [Record::ContainerVm(_) | Record::Cell];
    Held(Hold): SAFEGUARDS for [_];
    DeltaHistory(Arc<DeltaHistory>): SAFEGUARDS for [Record::ContainerVm(_)];
    /// The container VMs whose earlier delta disk the host must keep instead of delete. They may have
    /// been removed since.
    KeptDeltas(Arc<BTreeSet<ContainerId>>): SAFEGUARDS for [Record::Host(_)];
    /// The last start or job that needed the volume's disk did not find it.
    DiskNotFound: SAFEGUARDS for [Record::Volume(_)];
    Admitted(Arc<Admitted>): SAFEGUARDS for [Record::ContainerVm(_)];
    /// The slots whose admitted task has ended, until its successor has a host.
    AdmittedSlots(Arc<BTreeMap<u32, Admitted>>): SAFEGUARDS for [Record::Service(_)];
    /// The IDs of the risks that an operator has accepted.
    AcceptedRisks(Arc<BTreeSet<String>>): SAFEGUARDS for [Record::Cell];
    /// The part of its endpoint's quota that a container VM keeps until it runs again.
    QuotaClaim(Resources): SAFEGUARDS for [Record::ContainerVm(_)];
    SchedulerReports(Arc<BTreeMap<u64, SchedulerReport>>): SAFEGUARDS for [Record::Cell];
    KnownBackups(Arc<KnownBackups>): SAFEGUARDS for [Record::Volume(_)];
    Certificates(Arc<Certificates>): SAFEGUARDS for [Record::Cell];
    Signing(Signing): SAFEGUARDS for [Record::Cell];
    ClockJump(ClockJump): SAFEGUARDS for [Record::Cell];
    /// The named sets of `berth apply` that list the object.
    AppliedSets(Arc<BTreeSet<String>>): SAFEGUARDS for [_];
    /// The gaps in a service's [slots](crate::service::Slots), in ascending order.
    SkippedSlots(Arc<Vec<u32>>): SAFEGUARDS for [Record::Service(_)];
    /// The names and ports of earlier templates that still have tasks, by template.
    OldFrontends(Arc<BTreeMap<u64, Frontend>>): SAFEGUARDS for [Record::Service(_)];
    /// The times at which the last predecessors of a task ended, oldest first.
    SlotRestarts(Arc<Vec<Timestamp>>): SAFEGUARDS for [Record::ContainerVm(_)];
    /// A task that has failed or been replaced does not count against the quota.
    OutsideQuota: SAFEGUARDS for [Record::ContainerVm(_)];
    /// The next address is allocated after this one.
    LastAddress(Ipv4Addr): SAFEGUARDS for [Record::Network(_)];
    /// The endpoint's containers may use the Docker socket.
    DockerSocket: SAFEGUARDS for [Record::Endpoint(_)];
    Contents(Arc<Contents>): SAFEGUARDS for [Record::Volume(_)];
    /// The source of the restore that started at this time, and has not succeeded.
    Restoring(Arc<(Timestamp, RestoreSource)>): SAFEGUARDS for [Record::Volume(_)];
    /// A restore of several volumes has replaced the data of another one, but not of this one.
    Unrestored: SAFEGUARDS for [Record::Volume(_)];
    SignIn(Arc<SignIn>): SAFEGUARDS for [Record::Cell];
    Accounts(Arc<Accounts>): SAFEGUARDS for [Record::Cell];
    /// The error of a job that found a backup damaged, until a backup or a verification succeeds.
    DamagedBackup(String): SAFEGUARDS for [Record::Volume(_)];
    /// The process of this run of a task has exited, but its VM is still flushing its disks.
    Flushing(Epoch): SAFEGUARDS for [Record::ContainerVm(_)];
}

impl Setting {
    /// Returns the feature level from which every replica can decode the setting.
    pub const fn level(&self) -> FeatureLevel {
        self.kind().level()
    }
}

/// The settings of one record, ordered by kind, with at most one of each kind. An empty extension
/// allocates nothing, and a clone shares the list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Setting>", into = "Vec<Setting>")]
pub struct Extension(Option<Arc<[Setting]>>);

/// Returns the value of the extension's setting with this variant.
macro_rules! value {
    ($extension:expr, $name:ident) => {
        if let Some(Setting::$name(value)) = $extension.get(SettingKind::$name) {
            Some(value)
        } else {
            None
        }
    };
}

impl Extension {
    pub const EMPTY: Extension = Extension(None);

    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Setting> {
        self.0.as_deref().unwrap_or_default().iter()
    }

    pub fn kinds(&self) -> impl Iterator<Item = SettingKind> {
        self.iter().map(Setting::kind)
    }

    pub fn get(&self, kind: SettingKind) -> Option<&Setting> {
        self.iter().find(|setting| setting.kind() == kind)
    }

    /// Adds a setting, or replaces the setting of the same kind.
    pub fn set(&mut self, setting: Setting) {
        *self = self.iter().cloned().chain([setting]).collect();
    }

    pub fn remove(&mut self, kind: SettingKind) {
        *self = self.iter().filter(|setting| setting.kind() != kind).cloned().collect();
    }

    pub fn privileged(&self) -> bool {
        self.get(SettingKind::Privileged).is_some()
    }

    pub fn builder_image(&self) -> Option<&str> {
        value!(self, BuilderImage).map(String::as_str)
    }

    pub fn builder_cpu(&self) -> Option<MilliCpus> {
        value!(self, BuilderCpu).copied()
    }

    pub fn builder_memory(&self) -> Option<Bytes> {
        value!(self, BuilderMemory).copied()
    }

    pub fn cold_boot(&self) -> bool {
        self.get(SettingKind::ColdBoot).is_some()
    }

    pub fn hidden_placement_labels(&self) -> bool {
        self.get(SettingKind::HiddenPlacementLabels).is_some()
    }

    pub fn applied(&self) -> bool {
        self.get(SettingKind::Applied).is_some()
    }

    pub fn applied_sets(&self) -> BTreeSet<String> {
        value!(self, AppliedSets).map(|it| BTreeSet::clone(it)).unwrap_or_default()
    }

    pub fn cell_balancing(&self) -> CellBalancing {
        value!(self, CellBalancing).copied().unwrap_or(CellBalancing::DEFAULT)
    }

    pub fn disk_limits(&self) -> DiskLimits {
        value!(self, DiskLimits).copied().unwrap_or_default()
    }

    pub fn recovered_from(&self) -> Option<Timestamp> {
        value!(self, RecoveredFrom).copied()
    }

    pub fn scanned(&self) -> bool {
        self.get(SettingKind::Scanned).is_some()
    }

    pub fn unconfirmed(&self) -> bool {
        self.get(SettingKind::Unconfirmed).is_some()
    }

    pub fn hold(&self) -> Option<&Hold> {
        value!(self, Held)
    }

    pub fn kept_deltas(&self) -> Option<&BTreeSet<ContainerId>> {
        value!(self, KeptDeltas).map(AsRef::as_ref)
    }

    pub(crate) fn flushing(&self) -> Option<Epoch> {
        value!(self, Flushing).copied()
    }

    pub fn delta_history(&self) -> Option<&DeltaHistory> {
        value!(self, DeltaHistory).map(AsRef::as_ref)
    }

    pub fn admitted(&self) -> Option<&Admitted> {
        value!(self, Admitted).map(AsRef::as_ref)
    }

    pub fn admitted_slots(&self) -> Option<&BTreeMap<u32, Admitted>> {
        value!(self, AdmittedSlots).map(AsRef::as_ref)
    }

    pub fn skipped_slots(&self) -> &[u32] {
        value!(self, SkippedSlots).map_or(&[], |it| it.as_slice())
    }

    pub fn old_frontends(&self) -> Option<&BTreeMap<u64, Frontend>> {
        value!(self, OldFrontends).map(AsRef::as_ref)
    }

    pub fn slot_restarts(&self) -> Option<&[Timestamp]> {
        value!(self, SlotRestarts).map(|it| it.as_slice())
    }

    pub fn outside_quota(&self) -> bool {
        self.get(SettingKind::OutsideQuota).is_some()
    }

    pub fn docker_socket(&self) -> bool {
        self.get(SettingKind::DockerSocket).is_some()
    }

    pub fn last_address(&self) -> Option<Ipv4Addr> {
        value!(self, LastAddress).copied()
    }

    pub fn accepted_risks(&self) -> Option<&BTreeSet<String>> {
        value!(self, AcceptedRisks).map(AsRef::as_ref)
    }

    pub fn quota_claim(&self) -> Option<Resources> {
        value!(self, QuotaClaim).copied()
    }

    pub fn scheduler_reports(&self) -> Option<&BTreeMap<u64, SchedulerReport>> {
        value!(self, SchedulerReports).map(AsRef::as_ref)
    }

    pub fn known_backups(&self) -> Option<&KnownBackups> {
        value!(self, KnownBackups).map(AsRef::as_ref)
    }

    pub fn contents(&self) -> Option<&Contents> {
        value!(self, Contents).map(AsRef::as_ref)
    }

    pub fn restoring(&self) -> Option<&(Timestamp, RestoreSource)> {
        value!(self, Restoring).map(AsRef::as_ref)
    }

    pub fn certificates(&self) -> Option<&Certificates> {
        value!(self, Certificates).map(AsRef::as_ref)
    }

    pub fn clock_jump(&self) -> ClockJump {
        value!(self, ClockJump).copied().unwrap_or_default()
    }

    pub fn damaged_backup(&self) -> Option<&str> {
        value!(self, DamagedBackup).map(String::as_str)
    }

    pub fn sign_in(&self) -> Option<&SignIn> {
        value!(self, SignIn).map(AsRef::as_ref)
    }

    pub fn accounts(&self) -> Option<&Accounts> {
        value!(self, Accounts).map(AsRef::as_ref)
    }

    pub fn signing(&self) -> Option<&Signing> {
        value!(self, Signing)
    }

    pub fn task(&self) -> Option<&Task> {
        value!(self, Task)
    }

    pub fn rolling_maintenance(&self) -> Option<&RollingMaintenance> {
        value!(self, RollingMaintenance).map(AsRef::as_ref)
    }
}

/// Keeps the last setting of each kind.
impl From<Vec<Setting>> for Extension {
    fn from(mut settings: Vec<Setting>) -> Self {
        settings.reverse();
        settings.sort_by_key(Setting::kind);
        settings.dedup_by_key(|setting| setting.kind());
        Extension((!settings.is_empty()).then(|| settings.into()))
    }
}

impl FromIterator<Setting> for Extension {
    fn from_iter<I: IntoIterator<Item = Setting>>(settings: I) -> Self {
        Vec::from_iter(settings).into()
    }
}

impl From<Setting> for Extension {
    fn from(setting: Setting) -> Self {
        vec![setting].into()
    }
}

impl From<Extension> for Vec<Setting> {
    fn from(extension: Extension) -> Self {
        extension.iter().cloned().collect()
    }
}
