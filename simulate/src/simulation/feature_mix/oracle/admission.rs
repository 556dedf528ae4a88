//! The oracle's model of admission control.
//!
//! `percentage` and the reserved failover hosts are modelled exactly. For slots and restart plans
//! the oracle checks a sufficient condition, and otherwise allows either result.

use super::{Oracle, Request, Verdict, covers, is_available, is_connected, sum};
use berth_model::{Admission, ClusterId, Host, HostId, Permille, Resources};

impl<'a> Oracle<'a> {
    /// Returns whether the host is connected, not in maintenance, and not reserved for a failover.
    pub(super) fn is_open(&self, host: &Host) -> bool {
        let is_reserved = match self.mode(host.cluster) {
            Some(Admission::FailoverHosts { hosts }) if hosts.contains(&host.id) => self
                .hosts_in(host.cluster)
                .all(|it| hosts.contains(&it.id) || is_connected(it) || it.maintenance),
            _ => false,
        };
        is_available(host) && !is_reserved
    }

    /// Applies admission control. Admitted work is exempt, because it may use the reserved capacity.
    pub(super) fn admission(&self, request: &Request<'a>, host: &'a Host) -> Verdict {
        let is_safe = match self
            .mode(host.cluster)
            .filter(|_| request.lost_in.is_none() && !request.is_admitted)
        {
            None | Some(Admission::Off) => true,
            Some(Admission::Percentage { .. }) => return self.percentage(request, host),
            Some(Admission::Slots { cpu, memory, failures }) => {
                let slot = Resources { cpu: *cpu, memory: *memory };
                self.with(request, host).keeps_slots(host.cluster, slot, (*failures).into())
            }
            Some(Admission::HostFailures { count }) => {
                self.with(request, host).surely_survives(host.cluster, *count > 1)
            }
            Some(Admission::DomainFailure { level }) => {
                let (after, hosts) = (self.with(request, host), || self.hosts_in(host.cluster));
                let domain =
                    |host: &'a Host| host.facts.supply.domain.iter().find(|(it, _)| it == level);
                hosts().all(|one| {
                    let lost = hosts().filter(|it| {
                        it.id == one.id || domain(it).is_some() && domain(it) == domain(one)
                    });
                    after.surely_survives_loss(host.cluster, &Vec::from_iter(lost.map(|it| it.id)))
                })
            }
            Some(Admission::FailoverHosts { hosts }) => {
                !hosts.contains(&host.id)
                    && self.with(request, host).surely_survives(host.cluster, false)
            }
        };
        if is_safe { Verdict::Yes } else { Verdict::Either }
    }

    pub(super) fn percentage(&self, request: &Request<'a>, host: &Host) -> Verdict {
        let Some(Admission::Percentage { cpu, memory }) = self.mode(host.cluster) else {
            return Verdict::Yes;
        };
        let hosts = || self.hosts_in(host.cluster).filter(|it| is_available(it));
        let all = sum(hosts().map(|it| self.limit(it, it.facts.capacity)));
        let limit = Resources {
            cpu: all.cpu.permille(Permille(1000 - cpu.0)),
            memory: all.memory.permille(Permille(1000 - memory.0)),
        };
        let load = sum(hosts().map(|it| self.load(it.id)));
        let needed = request.demand.charge(host.facts.vm_overhead);
        Verdict::require(covers(limit, load + needed), "admission control")
    }

    fn keeps_slots(&self, cluster: ClusterId, slot: Resources, failures: usize) -> bool {
        let limits = self.hosts_in(cluster).filter(|it| is_available(it));
        let limits = limits.map(|it| self.limit(it, it.facts.capacity));
        let mut slots: Vec<u64> =
            limits.map(|it| (it.cpu.0 / slot.cpu.0).min(it.memory.0 / slot.memory.0)).collect();
        slots.sort_unstable();
        let charges = self.occupants.iter().filter(|it| it.host.cluster == cluster);
        let used = charges.map(|it| {
            it.charge.cpu.0.div_ceil(slot.cpu.0).max(it.charge.memory.0.div_ceil(slot.memory.0))
        });
        used.sum::<u64>() <= slots.iter().rev().skip(failures).sum()
    }

    /// Returns whether the cluster certainly survives the loss of any one host, or of any two.
    fn surely_survives(&self, cluster: ClusterId, two: bool) -> bool {
        self.hosts_in(cluster).all(|one| {
            let mut others = self.hosts_in(cluster).filter(|other| two || other.id == one.id);
            others.all(|other| self.surely_survives_loss(cluster, &[one.id, other.id]))
        })
    }

    /// Returns whether the cluster could restart the VMs of the `lost` hosts in any order. The
    /// sufficient condition is that each has a suitable surviving host with capacity for all of them.
    fn surely_survives_loss(&self, cluster: ClusterId, lost: &[HostId]) -> bool {
        let hosts: Vec<&Host> = self.hosts_in(cluster).collect();
        let victims = || self.occupants.iter().filter(|it| lost.contains(&it.host.id));
        let load = sum(victims().map(|it| it.charge));
        victims().all(|victim| {
            let reaches = |host: &Host, id| host.facts.datastores.contains_key(id);
            !self.has_required_rule(victim.endpoint, victim.labels)
                && victim.demand.resources.is_empty()
                && hosts.iter().any(|host| {
                    let labels = &host.facts.labels;
                    is_available(host)
                        && !lost.contains(&host.id)
                        && victim.datastores.iter().all(|id| reaches(host, id))
                        && victim.demand.host_labels.keys().all(|it| labels.contains_key(it))
                        && covers(self.limit(host, host.facts.capacity), self.load(host.id) + load)
                })
        })
    }

    fn mode(&self, cluster: ClusterId) -> Option<&'a Admission> {
        self.fleet.cluster(cluster).map(|cluster| &cluster.policy.admission)
    }

    fn hosts_in(&self, cluster: ClusterId) -> impl Iterator<Item = &'a Host> + use<'a> {
        self.fleet.hosts().filter(move |host| host.cluster == cluster)
    }
}
