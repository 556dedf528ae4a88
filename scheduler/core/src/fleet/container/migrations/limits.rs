//! The limits on concurrent migrations for each host, datastore and cluster.
//!
//! Only a group of VMs that rules keep together may exceed a limit, and only if no other migration counts
//! against it.

use super::begin::AdmittedMove;
use super::candidates::{MigrationCandidate, immovable};
use crate::fleet::{Fleet, datastores_of_vm};
use berth_model::mobility::{Migration, MigrationBlocker};
use berth_model::{ClusterId, ContainerVm, DatastoreId, FeatureLevel, Host, HostId, Rejection};
use std::collections::{BTreeMap, BTreeSet};

/// A resource that only a limited number of migrations may use at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MigrationLimit {
    Host(HostId),
    Datastore(DatastoreId),
    Cluster(ClusterId),
}

impl Fleet {
    /// Returns whether the host and cluster limits allow another migration from `host`, regardless
    /// of the target.
    pub(crate) fn may_start_migration_from(&self, host: &Host) -> bool {
        let limits = self.availability_policy(host.cluster).migration;
        let near = self.migrations().filter(|one| self.touches(one, host.cluster));
        let own = self.migrations().filter(|one| one.from == host.id || one.to == host.id);
        near.count() < limits.per_cluster as usize && own.count() < limits.per_host as usize
    }

    /// Whether the migration leaves or enters the cluster.
    fn touches(&self, migration: &Migration, cluster: ClusterId) -> bool {
        migration.cluster == cluster
            || self.host(migration.from).is_some_and(|from| from.cluster == cluster)
    }

    /// Returns the limits that a migration counts against. A migration between clusters counts
    /// against both clusters.
    fn limits_of_migration(
        &self,
        vm: &ContainerVm,
        cluster: ClusterId,
        ends: [HostId; 2],
    ) -> Vec<MigrationLimit> {
        let hosts = ends.iter().filter_map(|id| self.host(*id));
        let hosts = hosts.filter(|_| self.feature_level >= FeatureLevel::TENANTS);
        let clusters: BTreeSet<ClusterId> =
            hosts.map(|host| host.cluster).chain([cluster]).collect();
        let datastores = datastores_of_vm(vm).into_iter().map(MigrationLimit::Datastore);
        let limits = ends.map(MigrationLimit::Host).into_iter().chain(datastores);
        limits.chain(clusters.into_iter().map(MigrationLimit::Cluster)).collect()
    }

    pub(super) fn check_limits(&self, admitted: &[AdmittedMove]) -> Result<(), Rejection> {
        let mut in_use: BTreeMap<MigrationLimit, u32> = BTreeMap::new();
        for open in self.migrations() {
            let Some(vm) = self.container(open.container) else { continue };
            for limit in self.limits_of_migration(vm, open.cluster, [open.from, open.to]) {
                *in_use.entry(limit).or_default() += 1;
            }
        }
        let is_one_group = admitted.len() > 1 && {
            let first = admitted[0].candidate.vm.id;
            let mut companions = self.rack_move_members(first);
            if self.feature_level >= FeatureLevel::VIOLATED_RULES {
                companions.extend(self.bound_to(first, None));
            }
            admitted.iter().all(|one| companions.contains(&one.candidate.vm.id))
        };
        let busy: BTreeSet<MigrationLimit> = in_use.keys().copied().collect();
        for AdmittedMove { candidate, reservation, .. } in admitted {
            let MigrationCandidate { vm, cluster, from, .. } = candidate;
            let limits = self.availability_policy(*cluster).migration;
            for limit in self.limits_of_migration(vm, *cluster, [*from, reservation.place.host]) {
                let count = in_use.entry(limit).or_default();
                *count += 1;
                let most = match limit {
                    MigrationLimit::Host(_) => limits.per_host,
                    MigrationLimit::Datastore(_) => limits.per_datastore,
                    MigrationLimit::Cluster(_) => limits.per_cluster,
                };
                if *count > most && (busy.contains(&limit) || !is_one_group) {
                    return Err(immovable(
                        vm,
                        MigrationBlocker::Limit { what: self.describe_limit(limit), most },
                    ));
                }
            }
        }
        Ok(())
    }

    fn describe_limit(&self, limit: MigrationLimit) -> String {
        let (kind, name) = match limit {
            MigrationLimit::Host(id) => ("host", self.host(id).map(|host| &host.facts.name)),
            MigrationLimit::Datastore(id) => {
                ("datastore", self.datastore(id).map(|store| &store.name))
            }
            MigrationLimit::Cluster(id) => {
                ("cluster", self.cluster(id).map(|cluster| &cluster.name))
            }
        };
        format!("{kind} {}", name.map_or("", String::as_str))
    }
}
