//! The drain of a whole cluster: all its hosts are drained, and the migration planner may choose
//! targets in other clusters.
//!
//! Does not: move stopped containers, or volumes that no running container has mounted.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::Answer;
use berth_model::cluster::ClusterDrain;
use berth_model::{Change, ChangedPart, ClusterId, HostId, Rejection};

impl Fleet {
    /// Starts draining all hosts of a cluster. A repeated call replaces the drain's options, and
    /// also drains the hosts that have joined the cluster since the previous call.
    pub(in crate::fleet) fn drain_cluster(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        to: Option<ClusterId>,
        move_pinned: bool,
    ) -> Answer {
        let cluster = self.cluster(id).ok_or_else(|| Rejection::NoSuchCluster(id.to_string()))?;
        self.check_clusters(to.iter())?;
        if to == Some(id) {
            return Err(invalid("target cluster", &cluster.name, "must be another cluster"));
        }
        let keep_maintenance = match &cluster.drain {
            Some(drain) => drain.keep_maintenance.clone(),
            None => {
                let kept =
                    self.hosts_of(id).filter(|it| it.maintenance && !self.is_closed_by_rolling(it));
                kept.map(|it| it.id).collect()
            }
        };
        let drain = ClusterDrain { to, move_pinned, keep_maintenance };
        self.change_cluster(at, id, ChangedPart::Drain, |cluster| cluster.drain = Some(drain))?;
        let hosts: Vec<HostId> = self.levels.hosts_of(id).collect();
        for host in hosts {
            self.end_hold(at, berth_model::Record::Host(host));
            // Skip a host that is already draining, so that a drain for a host shutdown keeps its
            // shutdown policy. `drain_host` cannot fail, because the host exists.
            if self.drain_of(host).is_none() {
                let _ = self.drain_host(at, host);
            }
        }
        Ok(Change::PolicySet { cluster: id })
    }

    /// Keeps the host in maintenance after the cluster's drain. Returns whether that is a change.
    pub(super) fn keep_after_cluster_drain(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        host: HostId,
    ) -> bool {
        let Some(mut drain) = self.cluster(id).and_then(|it| it.drain.clone()) else {
            return false;
        };
        drain.keep_maintenance.insert(host)
            && self.change_cluster(at, id, ChangedPart::Drain, |it| it.drain = Some(drain)).is_ok()
    }

    pub(in crate::fleet) fn undrain_cluster(&mut self, at: ApplyContext, id: ClusterId) -> Answer {
        let cluster = self.cluster(id).ok_or_else(|| Rejection::NoSuchCluster(id.to_string()))?;
        let Some(drain) = cluster.drain.clone() else { return Ok(Change::Nothing) };
        let hosts: Vec<HostId> = self.levels.hosts_of(id).collect();
        for host in hosts {
            if self.drain_of(host).is_none() {
                self.end_hold(at, berth_model::Record::Host(host));
            }
            if self.hand_over_to_rolling(at, id, host, drain.keep_maintenance.contains(&host)) {
                continue;
            }
            if !drain.keep_maintenance.contains(&host) {
                // Leaving maintenance fails for a host below the cluster's CPU level. Ignore the
                // error, so that the host stays in maintenance.
                let _ = self.set_maintenance(at, host, false);
            } else if self.drain_of(host).is_some_and(|drain| drain.shutdown.is_none()) {
                self.end_drain(host);
            }
        }
        self.change_cluster(at, id, ChangedPart::Drain, |cluster| cluster.drain = None)
    }
}
