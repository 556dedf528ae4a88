//! The replicated state of a cell, and the one function that changes it.
//!
//! Guarantees: [`Fleet::apply`] is total and deterministic. It reads no clock, uses no randomness
//! and does no IO. A rejection changes only the index, the time, and objects that expire with that
//! time. The allocations of hosts and datastores equal the sum of their parts after every command
//! (`check_invariants` verifies this in tests). A clone copies only a few pointers.
//!
//! Does not: choose placements. `placement` chooses them, they arrive as `Place` commands, and
//! apply validates them again. There are two exceptions: `container::removal` picks any host that
//! can reach the datastore to delete remaining files, and `cluster::availability` picks the restart
//! order and the datastore of a replaced delta disk.
//!
//! The commands are grouped by noun: `container`, `volume`, `network`, `cluster`, `endpoint`,
//! `service`, `secrets`, `cell` and `auth`. `admit` has the placement filters. Every change of a container VM goes through
//! `accounting`, which maintains the sums and indexes.

mod accounting;
pub mod admit;
mod auth;
mod bounds;
mod cell;
mod cluster;
mod compat;
mod container;
mod diff;
mod downtime;
mod endpoint;
mod event_reserve;
mod events;
mod extensions;
pub mod format;
mod hash;
mod host_loads;
mod indexes;
mod invariants;
mod keys;
mod names;
mod network;
mod projection;
mod protection;
mod query;
mod reservations;
mod restore;
mod rewind;
pub mod rules;
mod secrets;
mod service;
pub mod snapshot;
mod stored_text;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod visits;
mod volume;

pub use auth::revocations::ENDPOINT_CERTIFIED_MS;
pub(crate) use bounds::HostBound;
pub use cell::replica_info::ReplicaInfo;
pub use cell::roll_call::{ORPHAN_OF, RollCall};
pub use cluster::datastores::DatastoreProblems;
pub(crate) use cluster::scope::is_scope;
pub use container::departed::Departed;
pub(crate) use container::migrations::{DiskTransfer, MigrationCandidate, immovable};
pub use diff::Diff;
pub use downtime::Downtime;
pub use events::Compacted;
pub use host_loads::{HostLoad, LoadChange};
pub use indexes::{ClusterLoad, HostCounts};
pub use keys::TRANSIENT;
pub use network::NetworkLocations;
pub(crate) use network::directory_index::{LocalMembers, Members, Switches};
pub(crate) use network::ports::{PublishedPorts, ServingClusters};
pub(crate) use projection::ProjectedHostLoad;
pub use query::{Prefixed, ReservationsByHost};
pub(crate) use service::Obstacle;
pub(crate) use service::index::{Backends, ServiceIndex};
#[cfg(any(test, feature = "testing"))]
pub use visits::count_visits;
pub(crate) use visits::visit;
pub(crate) use volume::file_disks::detachable_file_disks;
pub(crate) use volume::mounts::datastores_of_vm;
pub use volume::server_steps::FileServerStep;

use auth::revocations::RevocationList;
use auth::tokens::Tokens;
use berth_model::change::{Answer, Change};
use berth_model::command::{Command, CommandBody, Condition};
use berth_model::monitoring::ListenAddress;
use berth_model::secret::Secret;
use berth_model::service::{Service, Swarm};
use berth_model::{
    CellId, Cluster, ClusterId, ContainerId, ContainerVm, Datastore, DatastoreId, Endpoint,
    EndpointId, Extension, FeatureLevel, HostId, IdempotencyKey, Image, ImageId, Incarnation, Meta,
    Network, NetworkId, Record, Rejection, ReservationId, SecretId, ServiceId, Subject, Timestamp,
    Volume, VolumeId, VolumeSchedule, VolumeStore,
};
use berth_wire::planted::{self, Bug};
use container::departed::DepartedLog;
use container::docker_events::DockerEventLog;
use events::EventLog;
use host_loads::HostLoadTable;
use imbl::OrdMap;
use indexes::{HostRecord, Indexes, ReservationRecord};
use keys::IdempotencyKeys;
use names::ObjectNames;
use rules::{GroupCounts, GroupKey, Levels, RuleIndex};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The complete replicated state of a cell at one log index.
#[derive(Clone, Debug, Default)]
pub struct Fleet {
    index: u64,
    time: Timestamp,
    cell: Option<CellId>,
    incarnation: Incarnation,
    clusters: OrdMap<ClusterId, Arc<Cluster>>,
    endpoints: OrdMap<EndpointId, Arc<Endpoint>>,
    hosts: OrdMap<HostId, Arc<HostRecord>>,
    datastores: OrdMap<DatastoreId, Arc<Datastore>>,
    /// Image records, one per image and endpoint that can see it. Endpoints share the image's files
    /// on the datastores.
    images: OrdMap<(ImageId, EndpointId), Arc<Image>>,
    containers: OrdMap<ContainerId, Arc<ContainerVm>>,
    reservations: OrdMap<ReservationId, Arc<ReservationRecord>>,
    volumes: OrdMap<VolumeId, Arc<Volume>>,
    /// Volume stores, keyed by endpoint and label.
    volume_stores: OrdMap<(EndpointId, String), Arc<VolumeStore>>,
    /// Volume schedules, keyed by endpoint and name.
    volume_schedules: OrdMap<(EndpointId, String), Arc<VolumeSchedule>>,
    networks: OrdMap<NetworkId, Arc<Network>>,
    /// The endpoints in swarm mode.
    swarms: OrdMap<EndpointId, Arc<Swarm>>,
    services: OrdMap<ServiceId, Arc<Service>>,
    /// Secrets and configs.
    secrets: OrdMap<SecretId, Arc<Secret>>,
    /// The placement rules, with lookup indexes derived from them.
    rules: RuleIndex,
    /// The non-empty extensions of all records other than endpoints and container VMs.
    extensions: OrdMap<Record, Extension>,
    departed: DepartedLog,
    keys: IdempotencyKeys,
    events: EventLog,
    /// Events for the `docker events` stream of each endpoint.
    docker_events: DockerEventLog,
    /// The latest placement in each cluster that has failover capacity configured. Used to detect
    /// placements that were decided concurrently.
    last_placements: OrdMap<ClusterId, cluster::placement_conflicts::LastPlacement>,
    availability: cluster::availability::Availability,
    migrations: container::migrations::Migrations,
    /// Tracks the resync after a restore of the cell. Set until every host has reported its running
    /// VMs.
    roll_call: Option<RollCall>,
    feature_level: FeatureLevel,
    /// The highest supported feature level, the listen address for nodes and the certificate's
    /// issue time that each replica has published, by replica id.
    replica_infos: OrdMap<u64, ReplicaInfo>,
    api_addresses: OrdMap<u64, ListenAddress>,
    tokens: Tokens,
    revoked: RevocationList,
    // The remaining fields are derived from the objects and are not stored in snapshots.
    names: ObjectNames,
    indexes: Indexes,
    levels: Levels,
    /// The resources allocated on each host.
    host_loads: HostLoadTable,
    /// For each group of container VMs that a placement rule counts together, the numbers of placed
    /// members.
    groups: OrdMap<GroupKey, Arc<GroupCounts>>,
    /// Sum of the hashes of all objects in the fleet, except for the collections that maintain
    /// their own sum.
    hash: hash::HashSum,
    /// See [`Self::into_scratch`].
    is_scratch: bool,
}

/// The log position of a command, and the endpoint on whose behalf it runs.
#[derive(Clone, Copy, Debug)]
struct ApplyContext {
    index: u64,
    time: Timestamp,
    endpoint: EndpointId,
}

impl ApplyContext {
    fn meta(self, endpoint: EndpointId, labels: BTreeMap<String, String>) -> Meta {
        Meta { endpoint, created: self.index, modified: self.index, created_at: self.time, labels }
    }

    /// Returns whether the command may modify an object of the endpoint `owner`.
    fn may_touch(self, owner: EndpointId) -> bool {
        self.endpoint == EndpointId::SYSTEM || self.endpoint == owner
    }
}

impl Fleet {
    /// Applies one committed command. Several commands of one batch share an index and a time;
    /// `time` is stamped by the leader.
    pub fn apply(&mut self, index: u64, time: Timestamp, command: Command) -> Answer {
        self.advance(index, time);
        let Command {
            principal,
            endpoint,
            request: _,
            traceparent: _,
            key,
            deadline,
            condition,
            body,
        } = command;
        let level = self.feature_level;
        let key = key.map(|key| (key, keys::fingerprint(level, &key, &principal, endpoint, &body)));
        if let Some((key, fingerprint)) = &key
            && let Some(answer) = self.keys.answer(level, key, fingerprint)
            && !planted::is(Bug::KeyForgotten)
        {
            return answer;
        }
        self.check_principal(&principal)?;
        if deadline.is_some_and(|deadline| deadline < self.time) {
            return Err(Rejection::DeadlinePassed);
        }
        if let Some(condition) = condition {
            self.check_condition(endpoint, condition)?;
        }
        let at = ApplyContext { index: self.index, time: self.time, endpoint };
        let change = self.apply_body(at, body)?;
        self.recover(ApplyContext { endpoint: EndpointId::SYSTEM, ..at });
        self.start_due(at);
        if let Some((key, fingerprint)) = key {
            self.keys.keep(level, key, (fingerprint, change.clone()), self.time);
        }
        Ok(change)
    }

    /// Returns whether a command with this idempotency key was applied and the key has not expired.
    pub fn has_done(&self, key: &IdempotencyKey) -> bool {
        self.keys.has(key)
    }

    /// Advances the index and the clock, even for a command that is then rejected. Removes expired
    /// objects and queues the restarts whose delay has passed.
    fn advance(&mut self, index: u64, time: Timestamp) {
        self.index = self.index.max(index);
        self.note_jump(time);
        self.time = self.time.max(time);
        self.keys.expire(self.time);
        self.departed.expire(self.time);
        // From this level on, they outlast a clock that jumps ahead, and only a lack of room deletes them.
        if !self.has_safeguards() {
            self.tokens.expire(self.time);
            self.revoked.expire(self.time);
        }
        self.expire_reservations();
        self.restart_due();
        self.end_drains();
    }

    /// Runs `step`, and undoes all its changes to the fleet if it returns a rejection.
    fn atomically<T>(
        &mut self,
        step: impl FnOnce(&mut Fleet) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let before = self.clone();
        step(self).inspect_err(|_| *self = before)
    }

    /// Checks the precondition of a conditional command. A missing object has the modification
    /// index 0.
    fn check_condition(&self, endpoint: EndpointId, condition: Condition) -> Result<(), Rejection> {
        let modified = match condition.subject {
            Subject::Cluster(id) => self.cluster(id).map(|one| one.meta.modified),
            Subject::Host(id) => self.host(id).map(|one| one.meta.modified),
            Subject::Datastore(id) => self.datastore(id).map(|one| one.meta.modified),
            Subject::Endpoint(id) => self.endpoint(id).map(|one| one.meta.modified),
            Subject::Image(id) => {
                // Tenants share image ids, so a tenant's condition may name its own record alone.
                let own = self
                    .images
                    .get(&(id, endpoint))
                    .filter(|own| !own.removed && own.meta.modified == condition.modified);
                if own.is_some() && self.feature_level >= FeatureLevel::EXTENSIONS {
                    return Ok(());
                }
                let owners = self.images_of(EndpointId::SYSTEM).filter(|image| image.id == id);
                owners.map(|image| image.meta.modified).max()
            }
            Subject::ContainerVm(id) => self.container(id).map(|one| one.meta.modified),
            Subject::Reservation(id) => self.reservation(id).map(|one| one.meta.modified),
            Subject::Rule(id) => self.rule(id).map(|one| one.meta.modified),
            Subject::Volume(id) => self.volume(id).map(|one| one.meta.modified),
        };
        let modified = modified.unwrap_or(0);
        if modified == condition.modified {
            return Ok(());
        }
        Err(Rejection::ConditionFailed { modified })
    }

    fn apply_body(&mut self, at: ApplyContext, body: CommandBody) -> Answer {
        if let CommandBody::FoundCell { bootstrap, level } = body {
            return self.create_cell(at, bootstrap, level);
        }
        if let CommandBody::Bootstrap(bootstrap) = body {
            return self.bootstrap(at, bootstrap);
        }
        if self.cell.is_none() {
            return Err(Rejection::NotBootstrapped);
        }
        self.check_roll_call(&body)?;
        self.check_level(body.level())?;
        self.check_not_deleting(at.endpoint, &body)?;
        let closed = self.closed_again_by(&body);
        let change = self.dispatch(at, body)?;
        Ok(self.keep_maintenance(at, &closed, change))
    }

    fn dispatch(&mut self, at: ApplyContext, body: CommandBody) -> Answer {
        match body {
            CommandBody::Bootstrap(_) | CommandBody::FoundCell { .. } => Ok(Change::Nothing),
            CommandBody::CreateCluster { id, name, policy } => {
                self.create_cluster(at, id, name, policy)
            }
            CommandBody::CreateEndpoint { id, name, defaults } => {
                self.create_endpoint(at, id, name, defaults)
            }
            CommandBody::HostSeen { host, facts } => self.register_host(at, host, *facts),
            CommandBody::HostSilent { host } => self.host_silent(at, host),
            CommandBody::SetMaintenance { host, maintenance } => {
                self.set_maintenance(at, host, maintenance)
            }
            CommandBody::RecordImage(image) => self.record_image(at, *image),
            CommandBody::CreateContainer(new) => self.create_container(at, *new, Extension::EMPTY),
            CommandBody::CreateExtendedContainer { new, extension } => {
                extensions::check_not_task(extension.kinds())?;
                self.create_container(at, *new, extension)
            }
            CommandBody::ChangeSettings { record, set, remove } => {
                self.change_settings(at, record, &set, &remove)
            }
            CommandBody::StartContainer { id } => self.start_container(at, id),
            CommandBody::StopContainer { id, order } => self.stop_container(at, id, order),
            CommandBody::RemoveContainer { id, force } => self.remove_container(at, id, force),
            CommandBody::Place { planned, items } => {
                let items = items.into_iter().map(|item| self.place(at, planned, item)).collect();
                Ok(Change::Placed { items })
            }
            CommandBody::Observe { host, facts } => self.observe(at, host, facts),
            CommandBody::SetPolicy { cluster, policy } => {
                self.set_policy(at, cluster, policy, None)
            }
            CommandBody::RemoveCluster { cluster } => self.remove_cluster(at, cluster),
            CommandBody::RemoveHost { host } => self.remove_host(at, host),
            CommandBody::ConfigureEndpoint { id, defaults, quota } => {
                self.set_up_endpoint(at, id, defaults, quota, None)
            }
            CommandBody::RemoveEndpoint { id } => self.remove_endpoint(at, id),
            CommandBody::CreateRule(new) => self.create_rule(at, *new),
            CommandBody::ReplaceRule { id, spec } => {
                self.check_own_rule(at, id)?;
                self.replace_rule(at, id, spec)
            }
            CommandBody::RemoveRule { id } => {
                self.check_own_rule(at, id)?;
                self.remove_rule(at, id)
            }
            CommandBody::Reserve(reserve) => self.reserve(at, *reserve),
            CommandBody::Release { ids } => self.release(at, &ids),
            CommandBody::Extend { id, expires_at } => self.extend(at, id, expires_at),
            CommandBody::GiveUpHost { host } => self.give_up_host(at, host),
            CommandBody::ReplicaSpeaks { replica, newest, nodes, certified_at } => {
                self.set_replica_info(at, replica, ReplicaInfo { newest, nodes, certified_at })
            }
            CommandBody::AdvertiseApi { replica, address } => self.advertise_api(replica, address),
            CommandBody::RaiseLevel { to, replicas } => self.raise_level(at, to, &replicas),
            CommandBody::CreateToken(new) => self.create_token(at, *new, BTreeMap::new()),
            CommandBody::RevokeToken { id } => self.revoke_token(id),
            CommandBody::SpendToken { id } => self.spend_token(at, id),
            CommandBody::PauseContainer { id, paused } => self.pause_container(at, id, paused),
            CommandBody::RenameContainer { id, name } => self.rename_container(at, id, name),
            CommandBody::ReplicaLeft { replica } => self.replica_left(at, replica),
            CommandBody::RevokeCertificates { holder, until, longest_ms } => {
                self.revoke_certificates(at, holder, until, longest_ms)
            }
            CommandBody::UpdateContainer { id, update } => {
                self.update_container(at, id, &update, None)
            }
            CommandBody::SignalContainer { id, signal } => self.signal_container(at, id, signal),
            CommandBody::VisitContainer { id } => self.inspect_container(at, id),
            CommandBody::Tell { told: events } => {
                events
                    .into_iter()
                    .for_each(|events| self.emit_docker_event(at, at.endpoint, events));
                Ok(Change::Nothing)
            }
            CommandBody::TagImage { id, reference } => self.tag_image(at, id, reference),
            CommandBody::RemoveImage(removed) => self.remove_image(at, *removed),
            CommandBody::RestartContainer { id, order } => self.restart_container(at, id, order),
            CommandBody::SetUpEndpoint { id, defaults, quota, cold_boot } => {
                self.set_up_endpoint(at, id, defaults, quota, Some(cold_boot))
            }
            CommandBody::CreateVolume(new) => self.create_volume(at, *new),
            CommandBody::RemoveVolume { id, keep } => self.remove_volume(at, id, keep),
            CommandBody::VolumeGone { id } => self.volume_gone(at, id),
            CommandBody::ShareVolume { id } => self.share_volume(at, id),
            CommandBody::InspectVolume { id } => self.inspect_volume(at, id),
            CommandBody::MountFilesLive { id, sources } => self.mount_files_live(at, id, &sources),
            CommandBody::SetEndpointLabels { endpoint, labels } => {
                self.set_endpoint_labels(at, endpoint, labels)
            }
            CommandBody::KeepInUse { id } => self.keep_in_use(at, id),
            CommandBody::UnpinContainer { id } => self.unpin_container(at, id),
            CommandBody::ReconcileFileServer { volume } => self.reconcile_file_server(at, volume),
            CommandBody::ResizeVolume { id, size } => self.resize_volume(at, id, size),
            CommandBody::SetVolumeStore { endpoint, label, store } => {
                self.set_volume_store(at, endpoint, label, store.map(|store| *store))
            }
            CommandBody::SetDatastoreMaintenance { datastore, maintenance } => {
                self.set_datastore_maintenance(at, datastore, maintenance)
            }
            CommandBody::StartVolumeJob { id, work } => self.start_volume_job(at, id, *work),
            CommandBody::TellVolumeJob { id, since, report } => {
                self.report_volume_job(at, id, since, *report)
            }
            CommandBody::SetVolumeSchedule { endpoint, name, schedule } => {
                self.set_volume_schedule(at, endpoint, name, schedule.map(|schedule| *schedule))
            }
            CommandBody::LabelVolume { id, labels } => self.label_volume(at, id, labels),
            CommandBody::ForgetDatastore { datastore } => self.forget_datastore(at, datastore),
            CommandBody::CreateNetwork(new) => self.create_network(at, *new),
            CommandBody::RemoveNetwork { id } => self.remove_network(at, id),
            CommandBody::ConnectContainer { id, nic } => self.connect_container(at, id, *nic),
            CommandBody::DisconnectContainer { id, network } => {
                self.disconnect_container(at, id, network)
            }
            CommandBody::SetUpCluster { cluster, policy, ports_where_it_runs } => {
                self.set_policy(at, cluster, policy, Some(ports_where_it_runs))
            }
            CommandBody::SetUpContainer { id, update, docker_request } => {
                self.update_container(at, id, &update, Some(docker_request))
            }
            CommandBody::SetAvailability { cluster, policy } => {
                self.set_availability(at, cluster, *policy)
            }
            CommandBody::JudgeHost { incident, finding, evidence } => {
                self.judge_host(at, incident, finding, evidence)
            }
            CommandBody::FenceHost { incident } => self.fence_host(at, incident),
            CommandBody::ConfirmFence { incident, fence, proof } => {
                self.confirm_fence(at, incident, fence, proof)
            }
            CommandBody::DeclareDead { incident, proof } => self.declare_dead(at, incident, proof),
            CommandBody::ReleaseBrake { cluster } => self.release_brake(at, cluster),
            CommandBody::Migrate { moves, reason } => self.migrate(at, &moves, None, reason),
            CommandBody::MigrateDisks { moves, reason, disks } => {
                self.migrate(at, &moves, Some(disks), reason)
            }
            CommandBody::CancelMigration { container } => self.cancel_migration(at, container),
            CommandBody::ReportDiskCopy(report) => self.report_disk_copy(at, report),
            CommandBody::DrainHost { host } => self.drain_host(at, host),
            CommandBody::ShutDownHost { host, reboot, policy } => {
                self.shut_down_host(at, host, reboot, policy)
            }
            CommandBody::SetPlacementLabels { endpoint, shown } => {
                self.change_endpoint(at, endpoint, |it| it.show_placement_labels(shown))
            }
            CommandBody::SetEndpointPolicy { endpoint, policy, image_store } => {
                self.set_endpoint_policy(at, endpoint, *policy, image_store)
            }
            CommandBody::PurgeEndpoint { id, remove_volumes } => {
                self.purge_endpoint(at, id, remove_volumes)
            }
            CommandBody::SetFailoverClusters { cluster, clusters } => {
                self.set_failover_clusters(at, cluster, clusters)
            }
            CommandBody::DrainCluster { cluster, to, move_pinned } => {
                self.drain_cluster(at, cluster, to, move_pinned)
            }
            CommandBody::UndrainCluster { cluster } => self.undrain_cluster(at, cluster),
            CommandBody::Relocate(relocation) => self.relocate(at, *relocation),
            CommandBody::Service(command) => {
                self.apply_service(at, *command).inspect(|_| self.collect_secrets(at.endpoint))
            }
            CommandBody::LabelContainer { id, labels, in_spec } => {
                self.label_container(at, id, &labels, in_spec)
            }
            CommandBody::Protection(command) => self.apply_protection(at, *command),
            CommandBody::Credential(command) => self.apply_credential(at, *command),
            CommandBody::Recovery(command) => self.apply_recovery(at, *command),
            CommandBody::Secret(command) => self.apply_secret(at, *command),
            CommandBody::DrainHosts { hosts } => self.drain_hosts(at, &hosts),
            CommandBody::ChangeHosts { hosts, maintenance, labels } => {
                self.change_hosts(at, &hosts, maintenance, &labels)
            }
            CommandBody::RollMaintenance { cluster, step } => {
                self.roll_maintenance(at, cluster, step)
            }
        }
    }
}
