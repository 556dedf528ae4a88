//! Test helpers for host failures.

use super::*;
use berth_model::availability::witness::LeaseStatus;
use berth_model::availability::{
    Evidence, FENCES_LABEL, FENCES_WEAK, Finding, Proof, RecoveryState,
};

impl Cell {
    /// Like [`Self::with_volumes`], with larger hosts whose nodes support fences.
    pub fn guarded(hosts: u8) -> Cell {
        let mut cell = Cell::with_volumes(hosts);
        (1..=hosts).for_each(|n| cell.returns(n));
        cell
    }

    /// Registers or reconnects host `n` of a [`Self::guarded`] cell.
    pub fn returns(&mut self, n: u8) {
        let mut facts = storing(n, &[100, 100 + n]);
        facts.labels.insert(FENCES_LABEL.to_owned(), FENCES_WEAK.to_owned());
        facts.labels.insert(berth_model::recovery::KEEPS_DISKS_LABEL.to_owned(), "1".to_owned());
        facts.capacity = Resources { cpu: MilliCpus::whole(16), memory: Bytes::gib(16) };
        self.host(n, facts);
    }

    /// Creates a container VM on `store` with these labels, and runs it on `host`.
    pub fn run_labelled(&mut self, n: u8, host: u8, store: u8, labels: &str) -> Epoch {
        let spec = ContainerSpec { labels: super::labels(labels), ..spec(demand()) };
        self.create_spec(n, store, spec);
        self.run(n, host)
    }

    /// Marks the host as unresponsive, and returns the number of its incident.
    pub fn silence(&mut self, host: u8) -> u64 {
        self.apply(CommandBody::HostSilent { host: host_id(host) }).unwrap();
        self.fleet.incident_of(host_id(host)).unwrap().number
    }

    /// Marks the host as unresponsive, records the diagnosis `finding` with an expired lease on
    /// datastore 100, and orders a fence without confirming it. Returns the incident number.
    pub fn fence(&mut self, host: u8, finding: Finding) -> u64 {
        let incident = self.silence(host);
        let (witness, datastore) = (host_id(99), store_id(100));
        let evidence = vec![Evidence { witness, datastore, lease: LeaseStatus::Ended }];
        self.apply(CommandBody::JudgeHost { incident, finding, evidence }).unwrap();
        self.apply(CommandBody::FenceHost { incident }).unwrap();
        incident
    }

    pub fn confirm(&mut self, incident: u64, proof: Proof) {
        let fence = self.fleet.incident(incident).unwrap().fence.unwrap();
        self.apply(CommandBody::ConfirmFence { incident, fence, proof }).unwrap();
    }

    /// Declares the host dead and confirms its fence. Returns the incident number.
    pub fn lose(&mut self, host: u8) -> u64 {
        let incident = self.fence(host, Finding::Dead);
        self.confirm(incident, Proof::LeaseEnded(store_id(100)));
        incident
    }

    pub fn fate(&self, n: u8) -> Option<RecoveryState> {
        self.fleet.last_loss_of(vm_id(n)).map(|(_, casualty)| casualty.fate)
    }
}
