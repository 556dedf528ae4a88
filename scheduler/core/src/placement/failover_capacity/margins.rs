//! Balancing leaves room for the loss of one host, even in a cluster without admission control.

use super::tracker::ClusterTracker;
use crate::fleet::Fleet;
use berth_model::mobility::MigrationBlocker;
use berth_model::{Admission, Cluster, ClusterId, HostId, PlacementRefusal};
use std::collections::BTreeMap;

/// The tracker of each cluster, with the fleet that it shows. Only container VMs may change between checks.
#[derive(Default)]
pub(crate) struct Margins(BTreeMap<ClusterId, (ClusterTracker, Fleet)>);

impl Margins {
    /// Checks a move from the cluster `from` to the host `to`. A cluster that already lacks the room may still
    /// even out its own hosts.
    pub fn check(
        &mut self,
        before: &Fleet,
        after: &Fleet,
        from: ClusterId,
        to: HostId,
    ) -> Result<(), MigrationBlocker> {
        let Some((host, cluster)) =
            after.host(to).and_then(|it| Some((it, after.cluster(it.cluster)?)))
        else {
            return Ok(());
        };
        if cluster.policy.admission != Admission::Off || after.load_of_cluster(cluster.id).hosts < 2
        {
            return Ok(());
        }
        match self.has_room(after, cluster) {
            Err(refusal) if from != cluster.id || self.has_room(before, cluster).is_ok() => {
                Err(MigrationBlocker::Refused { host: host.facts.name.clone(), refusal })
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn has_room(&mut self, fleet: &Fleet, cluster: &Cluster) -> Result<(), PlacementRefusal> {
        let new = || (ClusterTracker::new(fleet, cluster), fleet.clone());
        let (tracker, shown) = self.0.entry(cluster.id).or_insert_with(new);
        let older = std::mem::replace(shown, fleet.clone());
        let vms = fleet.containers_changed(&older).flat_map(|(id, vm)| [older.container(id), vm]);
        let hosts = vms.filter_map(|vm| fleet.host(vm?.state.charged()?.0));
        hosts
            .filter(|host| host.cluster == cluster.id)
            .for_each(|host| tracker.follow(fleet, host));
        tracker.check(fleet)
    }
}
