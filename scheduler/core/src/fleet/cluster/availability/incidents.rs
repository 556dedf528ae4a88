//! Incidents. An incident opens when a host becomes unresponsive, and records the diagnosis.

use crate::fleet::admit::invalid;
use crate::fleet::container::removal::is_connected;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{
    AffectedVm, Evidence, Finding, Incident, Milestone, RecoveryState,
};
use berth_model::change::{Answer, Change};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, FeatureLevel, HostId, Rejection, Timestamp,
};
use std::collections::BTreeMap;

const MILESTONES_MAX: usize = 64;
const EVIDENCE_MAX: usize = 64;

impl Fleet {
    /// Returns the latest stored incident that affected the container VM, and the VM's record in
    /// it.
    pub fn last_loss_of(&self, id: ContainerId) -> Option<(&Incident, &AffectedVm)> {
        self.incidents().rev().find_map(|incident| Some((incident, incident.casualties.get(&id)?)))
    }

    /// Returns whether the VM's current run is fenced: ordered to stop because its host is
    /// considered lost.
    pub fn is_fenced(&self, vm: &ContainerVm) -> bool {
        self.casualty(vm.id)
            .is_some_and(|(_, one)| one.fate == RecoveryState::Fenced && one.epoch == vm.epoch)
    }

    /// Returns whether the container VM is affected by an incident and its recovery is unfinished.
    pub fn is_recovering(&self, id: ContainerId) -> bool {
        self.availability.derived.open.contains_key(&id)
    }

    /// Returns the container VMs for which [`Self::is_recovering`] is true.
    pub fn recovering(&self) -> impl Iterator<Item = &ContainerVm> {
        self.availability.derived.open.keys().filter_map(|id| self.container(*id))
    }

    pub fn recovering_count(&self) -> usize {
        self.availability.derived.open.len()
    }

    /// For a container VM whose failover is unfinished, returns the incident that affected it and
    /// the VM's entry in that incident.
    pub fn casualty(&self, id: ContainerId) -> Option<(&Incident, &AffectedVm)> {
        let incident = self.incident(*self.availability.derived.open.get(&id)?)?;
        Some((incident, incident.casualties.get(&id)?))
    }

    pub(in crate::fleet) fn open_incident(&mut self, at: ApplyContext, host: HostId) {
        self.end_datastore_loss(at, host, Milestone::FellSilent);
        let timeline = vec![(at.time, Milestone::Found(Finding::Suspect))];
        // A planned power-off must not engage a brake that an operator has just released.
        let is_planned = self.has_safeguards() && self.host(host).is_some_and(|it| it.maintenance);
        if let Some(cluster) = self.begin_incident(at, host, Finding::Suspect, timeline)
            && !is_planned
        {
            self.consider_braking(at, cluster);
        }
    }

    /// Creates and stores an incident. Returns the host's cluster, or `None` if the cell's feature
    /// level has no incidents.
    pub(super) fn begin_incident(
        &mut self,
        at: ApplyContext,
        host: HostId,
        finding: Finding,
        timeline: Vec<(Timestamp, Milestone)>,
    ) -> Option<ClusterId> {
        let incident = self.new_incident(at, host, finding, timeline)?;
        let cluster = incident.cluster;
        self.availability.put_incident(at.index, incident);
        Some(cluster)
    }

    /// Builds an incident with the next incident number. The caller stores it.
    pub(super) fn new_incident(
        &mut self,
        at: ApplyContext,
        host: HostId,
        finding: Finding,
        timeline: Vec<(Timestamp, Milestone)>,
    ) -> Option<Incident> {
        let record =
            self.host(host).filter(|_| self.feature_level >= FeatureLevel::AVAILABILITY)?;
        let (host_name, cluster) = (record.facts.name.clone(), record.cluster);
        self.availability.stored.incidents_opened += 1;
        Some(Incident {
            number: self.availability.stored.incidents_opened,
            host,
            host_name,
            cluster,
            began: at.time,
            finding,
            found_at: at.time,
            evidence: Vec::new(),
            off: None,
            fence: None,
            casualties: BTreeMap::new(),
            ended: None,
            timeline,
        })
    }

    /// Opens incidents for hosts that became unresponsive before the feature level supported
    /// incidents.
    pub(in crate::fleet) fn open_missing_incidents(&mut self, at: ApplyContext) {
        let silent = self.hosts().filter(|host| !is_connected(&host.state)).map(|host| host.id);
        let missing: Vec<HostId> = silent.filter(|id| self.incident_of(*id).is_none()).collect();
        missing.into_iter().for_each(|host| self.open_incident(at, host));
    }

    /// Ends the incident of an unresponsive host that has returned or was removed. Runs that are
    /// already fenced must still stop.
    pub(in crate::fleet) fn end_silence(
        &mut self,
        at: ApplyContext,
        host: HostId,
        milestone: Milestone,
    ) {
        let Some(number) = self.incident_of(host).map(|incident| incident.number) else { return };
        let keeps_time = self.feature_level >= FeatureLevel::STATUS_DETAILS;
        self.change_incident(at, number, |incident| {
            incident.ended = Some(at.time);
            if let Some((finding, since)) = incident.worst_finding() {
                incident.finding = finding;
                incident.found_at = if keeps_time { since } else { incident.found_at };
            }
            note(incident, at.time, milestone);
        });
        self.consider_releasing(at);
    }

    pub(in crate::fleet) fn judge_host(
        &mut self,
        at: ApplyContext,
        number: u64,
        finding: Finding,
        mut evidence: Vec<Evidence>,
    ) -> Answer {
        let incident = self.active_incident(number)?;
        let (host, is_new_finding) = (incident.host, incident.finding != finding);
        if is_new_finding && [finding, incident.finding].contains(&Finding::DatastoreLost) {
            let rule = "must be datastore-lost for a connected host, and any other value for an \
                 unresponsive host";
            return Err(invalid("finding", finding.name(), rule));
        }
        evidence.truncate(EVIDENCE_MAX);
        // Keep the lease observations that support the host's worst diagnosis so far, because that
        // diagnosis is shown after the incident has closed.
        if let Some((worst, _)) = incident.worst_finding()
            && ![worst, Finding::Dead].contains(&finding)
            && self.feature_level >= FeatureLevel::STATUS_DETAILS
        {
            let worst_evidence = || incident.evidence.iter().filter(|seen| seen.supports(worst));
            evidence.retain(|seen| {
                !seen.supports(worst) || worst_evidence().all(|it| it.datastore != seen.datastore)
            });
            evidence.extend(worst_evidence());
        }
        if incident.off.is_some() || !is_new_finding && incident.evidence == evidence {
            return Ok(Change::Nothing);
        }
        self.change_incident(at, number, |incident| incident.evidence = evidence);
        self.set_diagnosis(at, number, finding);
        Ok(Change::HostChanged { host })
    }

    pub(super) fn set_diagnosis(&mut self, at: ApplyContext, number: u64, finding: Finding) {
        let incident = self.incident(number).filter(|incident| incident.finding != finding);
        let Some(host) = incident.map(|incident| incident.host) else { return };
        self.change_incident(at, number, |incident| {
            (incident.finding, incident.found_at) = (finding, at.time);
            note(incident, at.time, Milestone::Found(finding));
        });
        self.emit_cell_event(at, Subject::Host(host), FleetEventKind::HostFound(finding));
    }

    /// Returns the incident if its host is still unresponsive or still lacks a datastore.
    pub(super) fn active_incident(&self, number: u64) -> Result<&Incident, Rejection> {
        let incident = self.incident(number).filter(|incident| incident.ended.is_none());
        incident.ok_or_else(|| {
            invalid(
                "incident",
                &number.to_string(),
                "it must be open, and its host must be unresponsive",
            )
        })
    }

    pub(in crate::fleet) fn change_incident(
        &mut self,
        at: ApplyContext,
        number: u64,
        change: impl FnOnce(&mut Incident),
    ) {
        let Some(mut incident) = self.incident(number).cloned() else { return };
        change(&mut incident);
        self.availability.put_incident(at.index, incident);
    }

    /// Changes a VM's entry in its incident while the VM's failover is unfinished. Adds `Recovered`
    /// to the incident's timeline once no affected VM has an unfinished failover.
    pub(super) fn change_affected_vm(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        change: impl FnOnce(&mut AffectedVm),
    ) {
        let Some(number) = self.availability.derived.open.get(&id).copied() else { return };
        self.change_incident(at, number, |incident| {
            if let Some(casualty) = incident.casualties.get_mut(&id) {
                change(casualty);
            }
            if !incident.casualties.values().any(|casualty| casualty.fate.is_open()) {
                note(incident, at.time, Milestone::Recovered);
            }
        });
    }

    pub(super) fn set_fate(&mut self, at: ApplyContext, id: ContainerId, fate: RecoveryState) {
        self.change_affected_vm(at, id, |casualty| {
            (casualty.fate, casualty.since) = (fate, at.time)
        });
    }
}

pub(super) fn note(incident: &mut Incident, time: Timestamp, milestone: Milestone) {
    if incident.timeline.len() == MILESTONES_MAX {
        incident.timeline.remove(0);
    }
    incident.timeline.push((time, milestone));
}
