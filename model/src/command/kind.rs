//! Properties of each command kind: its name, whether it is deferrable when schedulers run out of
//! disk space, and its feature level.

use super::CommandBody;
use crate::Record;
use crate::extension::SettingKind;
use crate::feature_level::FeatureLevel;
use crate::report::Fact;
use crate::rolling::RollingStep;
use crate::shared_volume::has_shared_option;

impl CommandBody {
    /// Returns the command's name for logs and metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            CommandBody::Bootstrap(_) => "bootstrap",
            CommandBody::CreateCluster { .. } => "create_cluster",
            CommandBody::CreateEndpoint { .. } => "create_endpoint",
            CommandBody::HostSeen { .. } => "host_seen",
            CommandBody::HostSilent { .. } => "host_silent",
            CommandBody::SetMaintenance { .. } => "set_maintenance",
            CommandBody::RecordImage(_) => "record_image",
            CommandBody::CreateContainer(_) => "create_container",
            CommandBody::StartContainer { .. } => "start_container",
            CommandBody::StopContainer { .. } => "stop_container",
            CommandBody::RemoveContainer { .. } => "remove_container",
            CommandBody::Place { .. } => "place",
            CommandBody::Observe { .. } => "observe",
            CommandBody::SetPolicy { .. } => "set_policy",
            CommandBody::RemoveCluster { .. } => "remove_cluster",
            CommandBody::RemoveHost { .. } => "remove_host",
            CommandBody::ConfigureEndpoint { .. } => "configure_endpoint",
            CommandBody::RemoveEndpoint { .. } => "remove_endpoint",
            CommandBody::CreateRule(_) => "create_rule",
            CommandBody::ReplaceRule { .. } => "replace_rule",
            CommandBody::RemoveRule { .. } => "remove_rule",
            CommandBody::Reserve(_) => "reserve",
            CommandBody::Release { .. } => "release",
            CommandBody::Extend { .. } => "extend",
            CommandBody::GiveUpHost { .. } => "give_up_host",
            CommandBody::ReplicaSpeaks { .. } => "replica_speaks",
            CommandBody::RaiseLevel { .. } => "raise_level",
            CommandBody::CreateToken(_) => "create_token",
            CommandBody::RevokeToken { .. } => "revoke_token",
            CommandBody::SpendToken { .. } => "spend_token",
            CommandBody::PauseContainer { .. } => "pause_container",
            CommandBody::RenameContainer { .. } => "rename_container",
            CommandBody::ReplicaLeft { .. } => "replica_left",
            CommandBody::RevokeCertificates { .. } => "revoke_certificates",
            CommandBody::UpdateContainer { .. } => "update_container",
            CommandBody::SignalContainer { .. } => "signal_container",
            CommandBody::VisitContainer { .. } => "visit_container",
            CommandBody::Tell { .. } => "tell",
            CommandBody::TagImage { .. } => "tag_image",
            CommandBody::RemoveImage(_) => "remove_image",
            CommandBody::FoundCell { .. } => "found_cell",
            CommandBody::RestartContainer { .. } => "restart_container",
            CommandBody::SetUpEndpoint { .. } => "set_up_endpoint",
            CommandBody::CreateVolume(_) => "create_volume",
            CommandBody::RemoveVolume { .. } => "remove_volume",
            CommandBody::VolumeGone { .. } => "volume_gone",
            CommandBody::ResizeVolume { .. } => "resize_volume",
            CommandBody::SetVolumeStore { .. } => "set_volume_store",
            CommandBody::SetDatastoreMaintenance { .. } => "set_datastore_maintenance",
            CommandBody::StartVolumeJob { .. } => "start_volume_job",
            CommandBody::TellVolumeJob { .. } => "tell_volume_job",
            CommandBody::SetVolumeSchedule { .. } => "set_volume_schedule",
            CommandBody::LabelVolume { .. } => "label_volume",
            CommandBody::ForgetDatastore { .. } => "forget_datastore",
            CommandBody::CreateNetwork(_) => "create_network",
            CommandBody::RemoveNetwork { .. } => "remove_network",
            CommandBody::ConnectContainer { .. } => "connect_container",
            CommandBody::DisconnectContainer { .. } => "disconnect_container",
            CommandBody::SetUpCluster { .. } => "set_up_cluster",
            CommandBody::SetUpContainer { .. } => "set_up_container",
            CommandBody::SetAvailability { .. } => "set_availability",
            CommandBody::JudgeHost { .. } => "judge_host",
            CommandBody::FenceHost { .. } => "fence_host",
            CommandBody::ConfirmFence { .. } => "confirm_fence",
            CommandBody::DeclareDead { .. } => "declare_dead",
            CommandBody::ReleaseBrake { .. } => "release_brake",
            CommandBody::Migrate { .. } => "migrate",
            CommandBody::CancelMigration { .. } => "cancel_migration",
            CommandBody::DrainHost { .. } => "drain_host",
            CommandBody::ShutDownHost { .. } => "shut_down_host",
            CommandBody::SetPlacementLabels { .. } => "set_placement_labels",
            CommandBody::SetEndpointPolicy { .. } => "set_endpoint_policy",
            CommandBody::PurgeEndpoint { .. } => "purge_endpoint",
            CommandBody::SetFailoverClusters { .. } => "set_failover_clusters",
            CommandBody::DrainCluster { .. } => "drain_cluster",
            CommandBody::UndrainCluster { .. } => "undrain_cluster",
            CommandBody::Relocate(_) => "relocate",
            CommandBody::AdvertiseApi { .. } => "advertise_api",
            CommandBody::ShareVolume { .. } => "share_volume",
            CommandBody::ReconcileFileServer { .. } => "reconcile_file_server",
            CommandBody::InspectVolume { .. } => "inspect_volume",
            CommandBody::MountFilesLive { .. } => "mount_files_live",
            CommandBody::SetEndpointLabels { .. } => "set_endpoint_labels",
            CommandBody::KeepInUse { .. } => "keep_in_use",
            CommandBody::UnpinContainer { .. } => "unpin_container",
            CommandBody::ChangeSettings { .. } => "change_settings",
            CommandBody::CreateExtendedContainer { .. } => "create_extended_container",
            CommandBody::DrainHosts { .. } => "drain_hosts",
            CommandBody::ChangeHosts { .. } => "change_hosts",
            CommandBody::RollMaintenance { .. } => "roll_maintenance",
            CommandBody::MigrateDisks { .. } => "migrate_disks",
            CommandBody::ReportDiskCopy(_) => "report_disk_copy",
            CommandBody::Service(_) => "service",
            CommandBody::Recovery(_) => "recovery",
            CommandBody::Protection(_) => "protection",
            CommandBody::Credential(_) => "credential",
            CommandBody::LabelContainer { .. } => "label_container",
            CommandBody::Secret(_) => "secret",
        }
    }

    /// Whether the command can wait until the schedulers have free disk space again. Commands that
    /// request new objects or work can wait. Commands that free resources, grant or revoke access,
    /// or report facts cannot.
    pub const fn can_wait(&self) -> bool {
        match self {
            CommandBody::CreateCluster { .. }
            | CommandBody::CreateEndpoint { .. }
            | CommandBody::RecordImage(_)
            | CommandBody::CreateContainer(_)
            | CommandBody::StartContainer { .. }
            | CommandBody::SetPolicy { .. }
            | CommandBody::ConfigureEndpoint { .. }
            | CommandBody::CreateRule(_)
            | CommandBody::ReplaceRule { .. }
            | CommandBody::Reserve(_)
            | CommandBody::Extend { .. }
            | CommandBody::LabelContainer { .. }
            | CommandBody::RenameContainer { .. }
            | CommandBody::UpdateContainer { .. }
            | CommandBody::VisitContainer { .. }
            | CommandBody::Tell { .. }
            | CommandBody::TagImage { .. }
            | CommandBody::RestartContainer { .. }
            | CommandBody::SetUpEndpoint { .. }
            | CommandBody::SetPlacementLabels { .. }
            | CommandBody::SetEndpointPolicy { .. }
            | CommandBody::SetFailoverClusters { .. }
            | CommandBody::Relocate(_)
            | CommandBody::CreateVolume(_)
            | CommandBody::ResizeVolume { .. }
            | CommandBody::SetVolumeStore { .. }
            | CommandBody::StartVolumeJob { .. }
            | CommandBody::SetVolumeSchedule { .. }
            | CommandBody::LabelVolume { .. }
            | CommandBody::CreateNetwork(_)
            | CommandBody::ConnectContainer { .. }
            | CommandBody::SetUpCluster { .. }
            | CommandBody::Migrate { .. }
            | CommandBody::ShareVolume { .. }
            | CommandBody::MountFilesLive { .. }
            | CommandBody::SetEndpointLabels { .. }
            | CommandBody::ChangeSettings { .. }
            | CommandBody::CreateExtendedContainer { .. }
            | CommandBody::MigrateDisks { .. }
            | CommandBody::SetUpContainer { .. } => true,
            CommandBody::Service(command) => command.can_wait(),
            CommandBody::Secret(command) => command.can_wait(),
            CommandBody::ChangeHosts { maintenance, .. } => maintenance.is_none(),
            CommandBody::RollMaintenance { step, .. } => matches!(step, RollingStep::Start { .. }),
            CommandBody::Bootstrap(_)
            | CommandBody::FoundCell { .. }
            | CommandBody::HostSeen { .. }
            | CommandBody::HostSilent { .. }
            | CommandBody::SetMaintenance { .. }
            | CommandBody::StopContainer { .. }
            | CommandBody::RemoveContainer { .. }
            | CommandBody::Place { .. }
            | CommandBody::Observe { .. }
            | CommandBody::RemoveCluster { .. }
            | CommandBody::RemoveHost { .. }
            | CommandBody::RemoveEndpoint { .. }
            | CommandBody::RemoveRule { .. }
            | CommandBody::Release { .. }
            | CommandBody::GiveUpHost { .. }
            | CommandBody::ReplicaSpeaks { .. }
            | CommandBody::AdvertiseApi { .. }
            | CommandBody::RaiseLevel { .. }
            | CommandBody::CreateToken(_)
            | CommandBody::RevokeToken { .. }
            | CommandBody::SpendToken { .. }
            | CommandBody::PauseContainer { .. }
            | CommandBody::ReplicaLeft { .. }
            | CommandBody::RevokeCertificates { .. }
            | CommandBody::SignalContainer { .. }
            | CommandBody::RemoveImage(_)
            | CommandBody::RemoveVolume { .. }
            | CommandBody::VolumeGone { .. }
            | CommandBody::SetDatastoreMaintenance { .. }
            | CommandBody::TellVolumeJob { .. }
            | CommandBody::ReportDiskCopy(_)
            | CommandBody::ForgetDatastore { .. }
            | CommandBody::RemoveNetwork { .. }
            | CommandBody::DisconnectContainer { .. }
            | CommandBody::SetAvailability { .. }
            | CommandBody::JudgeHost { .. }
            | CommandBody::FenceHost { .. }
            | CommandBody::ConfirmFence { .. }
            | CommandBody::DeclareDead { .. }
            | CommandBody::CancelMigration { .. }
            | CommandBody::DrainHost { .. }
            | CommandBody::ShutDownHost { .. }
            | CommandBody::PurgeEndpoint { .. }
            | CommandBody::DrainCluster { .. }
            | CommandBody::UndrainCluster { .. }
            | CommandBody::ReconcileFileServer { .. }
            | CommandBody::InspectVolume { .. }
            | CommandBody::KeepInUse { .. }
            | CommandBody::UnpinContainer { .. }
            | CommandBody::DrainHosts { .. }
            | CommandBody::Recovery(_)
            | CommandBody::Protection(_)
            | CommandBody::Credential(_)
            | CommandBody::ReleaseBrake { .. } => false,
        }
    }

    /// Returns the minimum feature level at which the cell accepts this command. For a new command
    /// kind, add a case before this function's final default. Commands that create the cell require
    /// no feature level, because the cell has none yet.
    pub fn level(&self) -> FeatureLevel {
        if let CommandBody::Recovery(_)
        | CommandBody::Protection(_)
        | CommandBody::Credential(_)
        | CommandBody::LabelContainer { .. }
        | CommandBody::ChangeSettings {
            record: Record::Cell | Record::Host(_) | Record::Datastore(_) | Record::Volume(_),
            ..
        } = self
        {
            return FeatureLevel::SAFEGUARDS;
        }
        if let CommandBody::StartVolumeJob { work, .. } = self
            && matches!(**work, crate::VolumeWork::BringBack { .. })
        {
            return FeatureLevel::SAFEGUARDS;
        }
        if matches!(
            self,
            CommandBody::Service(_)
                | CommandBody::Secret(_)
                | CommandBody::ChangeSettings { record: Record::Service(_), .. }
        ) {
            return FeatureLevel::SERVICES;
        }
        if matches!(
            self,
            CommandBody::DrainHosts { .. }
                | CommandBody::ChangeHosts { .. }
                | CommandBody::RollMaintenance { .. }
                | CommandBody::MigrateDisks { .. }
                | CommandBody::ReportDiskCopy(_)
        ) {
            return FeatureLevel::HOST_GROUPS;
        }
        if let CommandBody::CreateCluster { policy, .. }
        | CommandBody::SetPolicy { policy, .. }
        | CommandBody::SetUpCluster { policy, .. } = self
            && policy.admission.failure_domain().is_some()
        {
            return FeatureLevel::HOST_GROUPS;
        }
        if let CommandBody::ChangeSettings { set, remove, .. } = self {
            return settings_level(set.kinds().chain(remove.iter().copied()));
        }
        if let CommandBody::CreateExtendedContainer { extension, .. } = self {
            return settings_level(extension.kinds());
        }
        if matches!(self, CommandBody::UnpinContainer { .. }) {
            return FeatureLevel::UNPINNED_RESERVATIONS;
        }
        if matches!(self, CommandBody::KeepInUse { .. }) {
            return FeatureLevel::SYSTEM_VMS;
        }
        if matches!(
            self,
            CommandBody::InspectVolume { .. }
                | CommandBody::MountFilesLive { .. }
                | CommandBody::SetEndpointLabels { .. }
        ) {
            return FeatureLevel::FILES_AND_PODS;
        }
        if matches!(self, CommandBody::ShareVolume { .. } | CommandBody::ReconcileFileServer { .. })
            || matches!(self, CommandBody::CreateVolume(new) if has_shared_option(&new.options))
        {
            return FeatureLevel::SHARED_VOLUMES;
        }
        if matches!(self, CommandBody::AdvertiseApi { .. }) {
            return FeatureLevel::API_ADDRESSES;
        }
        if matches!(
            self,
            CommandBody::SetEndpointPolicy { .. }
                | CommandBody::PurgeEndpoint { .. }
                | CommandBody::SetFailoverClusters { .. }
                | CommandBody::DrainCluster { .. }
                | CommandBody::UndrainCluster { .. }
                | CommandBody::Relocate(_)
        ) {
            return FeatureLevel::TENANTS;
        }
        if matches!(self, CommandBody::SetPlacementLabels { .. }) {
            return FeatureLevel::PLACEMENT_LABELS;
        }
        if matches!(self, CommandBody::RestartContainer { .. }) {
            return FeatureLevel::RESTARTS;
        }
        if matches!(self, CommandBody::SetUpContainer { .. }) {
            return FeatureLevel::UPDATES_SHOWN;
        }
        if matches!(self, CommandBody::SetUpEndpoint { .. }) {
            return FeatureLevel::COLD_ENDPOINTS;
        }
        if matches!(
            self,
            CommandBody::CreateVolume(_)
                | CommandBody::RemoveVolume { .. }
                | CommandBody::VolumeGone { .. }
                | CommandBody::ResizeVolume { .. }
                | CommandBody::SetVolumeStore { .. }
                | CommandBody::SetDatastoreMaintenance { .. }
                | CommandBody::StartVolumeJob { .. }
                | CommandBody::TellVolumeJob { .. }
                | CommandBody::SetVolumeSchedule { .. }
                | CommandBody::LabelVolume { .. }
                | CommandBody::ForgetDatastore { .. }
        ) {
            return FeatureLevel::VOLUMES;
        }
        if matches!(
            self,
            CommandBody::CreateNetwork(_)
                | CommandBody::RemoveNetwork { .. }
                | CommandBody::ConnectContainer { .. }
                | CommandBody::DisconnectContainer { .. }
                | CommandBody::SetUpCluster { .. }
        ) {
            return FeatureLevel::NETWORKS;
        }
        if let CommandBody::CreateContainer(new) = self
            && new.spec.network.attachments().is_some()
        {
            return FeatureLevel::NETWORKS;
        }
        if let CommandBody::Observe { facts, .. } = self
            && facts.iter().any(|fact| matches!(fact, Fact::NicLeased { .. }))
        {
            return FeatureLevel::NETWORKS;
        }
        if matches!(
            self,
            CommandBody::SetAvailability { .. }
                | CommandBody::JudgeHost { .. }
                | CommandBody::FenceHost { .. }
                | CommandBody::ConfirmFence { .. }
                | CommandBody::DeclareDead { .. }
                | CommandBody::ReleaseBrake { .. }
                | CommandBody::Migrate { .. }
                | CommandBody::CancelMigration { .. }
                | CommandBody::DrainHost { .. }
                | CommandBody::ShutDownHost { .. }
        ) {
            return FeatureLevel::AVAILABILITY;
        }
        if let CommandBody::Observe { facts, .. } = self
            && facts.iter().any(|fact| {
                matches!(fact, Fact::VmMoved { .. } | Fact::VmStayed { .. } | Fact::VmMoving { .. })
            })
        {
            return FeatureLevel::AVAILABILITY;
        }
        FeatureLevel::FIRST
    }
}

fn settings_level(kinds: impl Iterator<Item = SettingKind>) -> FeatureLevel {
    kinds.map(SettingKind::level).fold(FeatureLevel::EXTENSIONS, Ord::max)
}
