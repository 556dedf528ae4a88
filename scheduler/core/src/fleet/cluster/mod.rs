//! Clusters: creation, configuration and removal.
//!
//! `hosts` and `datastores` have a cluster's members, `loads` its totals and `cpu_levels` its CPU
//! level. `scope` limits placements to some clusters, `drain` empties one, and
//! `rolling` maintains its hosts in turn. `host_groups` changes several hosts at once.
//! `availability` handles failures, and `placement_conflicts` detects concurrent placements.

pub(super) mod availability;
pub(super) mod cpu_levels;
pub(super) mod datastores;
pub(super) mod drain;
pub(super) mod host_groups;
pub(super) mod hosts;
pub(super) mod loads;
mod maintenance;
pub(super) mod placement_conflicts;
pub(super) mod rolling;
pub(super) mod scope;

use super::cell::bootstrap::{check_policy, id_taken};
use super::names::{check_name, taken};
use super::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::cluster::ClusterPolicy;

use berth_model::event::{FleetEventKind, Subject};
use berth_model::rejection::NameKind;
use berth_model::{ChangedPart, Cluster, ClusterId, EndpointId, HostId, Record, Rejection};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Fleet {
    pub(super) fn create_cluster(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        name: String,
        policy: ClusterPolicy,
    ) -> Answer {
        check_name(NameKind::Cluster, &name)?;
        self.check_policy_of(id, &policy)?;
        if self.names.clusters.contains_key(&name) {
            return Err(taken(NameKind::Cluster, &name));
        }
        if self.clusters.contains_key(&id) {
            return Err(id_taken("cluster id", &id));
        }
        self.add_cluster(at, id, name, policy);
        Ok(Change::ClusterCreated { cluster: id })
    }

    /// Sets a cluster's placement policy. Existing placements that violate the new policy stay; new
    /// placements must comply. If `ports_where_it_runs` is `None`, the choice of hosts that serve
    /// published ports is unchanged.
    pub(super) fn set_policy(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        policy: ClusterPolicy,
        ports_where_it_runs: Option<bool>,
    ) -> Answer {
        let Some(before) = self.clusters.get(&id).cloned() else {
            return Err(Rejection::NoSuchCluster(id.to_string()));
        };
        let mut cluster = Cluster::clone(&before);
        let models_differ = cluster.policy.cpu_model != policy.cpu_model;
        cluster.policy = policy;
        if let Some(where_it_runs) = ports_where_it_runs {
            cluster.serve_ports_where_it_runs(where_it_runs);
        }
        if cluster == *before {
            return Ok(Change::Nothing);
        }
        self.check_policy_of(id, &cluster.policy)?;
        if models_differ {
            self.adopt_cpu_model(&mut cluster)?;
        }
        cluster.meta.modified = at.index;
        self.put_cluster(cluster);
        let hosts: Vec<HostId> = self.levels.hosts_of(id).collect();
        for host in hosts {
            self.update_host_position(host);
            if models_differ {
                self.mark_host(host, at.index);
            }
        }
        self.reload_cluster(id);
        self.topology_changed();
        self.note_opportunity(at.index);
        self.emit_cell_change(at, Subject::Cluster(id), ChangedPart::PlacementPolicy);
        Ok(Change::PolicySet { cluster: id })
    }

    pub(super) fn remove_cluster(&mut self, at: ApplyContext, id: ClusterId) -> Answer {
        let Some(cluster) = self.clusters.get(&id).cloned() else {
            return Err(Rejection::NoSuchCluster(id.to_string()));
        };
        if let Some(host) = self.hosts_of(id).next() {
            let by = format!("host {}", host.facts.name);
            return Err(in_use(format!("cluster {}", cluster.name), by));
        }
        if let Some(by) = self.cluster_named_by(id) {
            return Err(in_use(format!("cluster {}", cluster.name), by));
        }
        self.names.clusters.remove(&cluster.name);
        self.hash.take(hash::cluster(&cluster));
        self.clusters.remove(&id);
        self.forget_extension(&Record::Cluster(id));
        self.indexes.loads.remove(&id);
        self.announce_ports();
        self.forget_availability(id);
        self.put_last_placement(id, None);
        self.topology_changed();
        self.emit_cell_event(at, Subject::Cluster(id), FleetEventKind::Removed);
        Ok(Change::ClusterRemoved { cluster: id })
    }

    pub(super) fn check_policy_of(
        &self,
        id: ClusterId,
        policy: &ClusterPolicy,
    ) -> Result<(), Rejection> {
        check_policy(policy)?;
        let failover_hosts = super::admit::failover_hosts(&policy.admission).into_iter().flatten();
        for host in failover_hosts {
            if self.host(*host).is_none_or(|host| host.cluster != id) {
                return Err(Rejection::Invalid {
                    what: "failover host".to_owned(),
                    value: host.to_string(),
                    rule: "must be a host of the cluster".to_owned(),
                });
            }
        }
        Ok(())
    }

    pub(super) fn add_cluster(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        name: String,
        policy: ClusterPolicy,
    ) {
        let meta = at.meta(EndpointId::SYSTEM, BTreeMap::new());
        self.names.clusters.insert(name.clone(), id);
        let mut cluster = Cluster { id, name, policy, failover_clusters: None, drain: None, meta };
        self.reset_protections(&mut cluster);
        self.put_cluster(cluster);
        self.topology_changed();
        self.emit_cell_event(at, Subject::Cluster(id), FleetEventKind::Created);
    }

    pub(in crate::fleet) fn put_cluster(&mut self, cluster: Cluster) {
        self.hash.add(hash::cluster(&cluster));
        if let Some(before) = self.clusters.insert(cluster.id, Arc::new(cluster)) {
            self.hash.take(hash::cluster(&before));
        }
    }
}

pub(super) fn in_use(what: String, by: String) -> Rejection {
    Rejection::InUse { what, by }
}
