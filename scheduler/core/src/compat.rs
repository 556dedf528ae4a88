//! Released names that berth itself does not use.

use crate::detection::{Detector, DetectorAction};
use crate::fleet::rules::{Bucket, HostPosition, MatchedRules, ScopeBuckets};
use crate::fleet::{Compacted, DatastoreProblems, Fleet, ReplicaInfo};
use crate::liveness::Liveness;
use crate::placement::failover_capacity::FailoverCapacity;
use crate::placement::{AdmissionRequest, PlacementQuery};
use crate::planner::placing::PlacementWorker;
use berth_model::availability::Incident;
use berth_model::availability::witness::LeaseObservation;
use berth_model::cluster::Admission;
use berth_model::{
    ClusterId, Credential, DockerEvent, Host, HostId, Incarnation, Timestamp, Token, Volume,
};
use std::collections::BTreeSet;
use std::sync::Arc;

#[doc(hidden)]
impl Detector {
    pub fn take_uninformed(&mut self) -> BTreeSet<HostId> {
        self.take_changed_witnesses()
    }

    pub fn sighted(&mut self, witness: HostId, observations: &[LeaseObservation], now: u64) {
        self.record_observations(witness, observations, now)
    }

    pub fn look(
        &mut self,
        fleet: &Fleet,
        now: u64,
        quiet: &[HostId],
        is_present: impl Fn(HostId) -> bool,
    ) -> Vec<DetectorAction> {
        self.poll(fleet, now, quiet, is_present)
    }
}

pub mod in_fleet_admit {
    pub use crate::fleet::admit::failover_hosts as kept_hosts;
}

#[doc(hidden)]
impl Fleet {
    pub fn is_kept(&self, host: &Host) -> bool {
        self.is_reserved_for_failover(host)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn token_shown(&self, credential: &Credential, now: Timestamp) -> Option<&Token> {
        self.authenticate_token(credential, now)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn speakers(&self) -> impl Iterator<Item = u64> {
        self.published_replicas()
    }

    pub fn spoken_by(&self, replica: u64) -> Option<ReplicaInfo> {
        self.replica_info(replica)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn begin_anew(&mut self, index: u64, incarnation: Incarnation) {
        self.start_new_incarnation(index, incarnation)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn cuts(&self) -> impl Iterator<Item = &Incident> {
        self.datastore_losses()
    }

    pub fn cut_of(&self, host: HostId) -> Option<&Incident> {
        self.datastore_loss_of(host)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn datastore_troubles(&self) -> DatastoreProblems<'_> {
        self.datastore_problems()
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn happenings(&self) -> impl Iterator<Item = &DockerEvent> {
        self.all_docker_events()
    }

    pub fn happenings_after(
        &self,
        index: u64,
    ) -> Result<impl Iterator<Item = &DockerEvent>, Compacted> {
        self.all_docker_events_after(index)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn moves_unasked(&self, cluster: ClusterId) -> bool {
        self.allows_automatic_moves(cluster)
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn stand(&self, host: HostId) -> Option<&Arc<HostPosition>> {
        self.host_position(host)
    }
}

#[doc(hidden)]
impl ScopeBuckets {
    pub fn is_shut(&self, bucket: Bucket) -> bool {
        self.is_closed(bucket)
    }

    pub fn shut(&self) -> impl Iterator<Item = Bucket> {
        self.closed()
    }
}

#[doc(hidden)]
impl Fleet {
    pub fn volumes_at_work(&self) -> impl Iterator<Item = &Volume> {
        self.busy_volumes()
    }
}

#[doc(hidden)]
impl Liveness {
    pub fn heard(&mut self, host: HostId) {
        self.record_heartbeat(host)
    }
}

#[doc(hidden)]
impl FailoverCapacity {
    pub fn is_asked(admission: &Admission) -> bool {
        Self::is_needed_for(admission)
    }
}

#[doc(hidden)]
impl<'a> PlacementQuery<'a> {
    pub fn wish(&self, matched: &'a MatchedRules) -> AdmissionRequest<'a> {
        self.admission_request(matched)
    }
}

#[doc(hidden)]
impl<R> PlacementWorker<R> {
    pub fn hopes_for_change(&self) -> bool {
        self.has_parked_attempts()
    }
}
