//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

use crate::availability::Locks;
use crate::cluster::datastore::DatastoreFault;
use crate::cluster::host::HostFacts;
use crate::network::{Attachments, Nic, Subnet6, Trust};
use crate::session::Schedulers;
use crate::volume::JobState;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

pub mod in_root {
    pub use crate::auth::token;
    pub use crate::cluster::cpu;
    pub use crate::container::{confinement, device, health, log_driver, restart};
    pub use crate::image::reference;
    pub use crate::placement::{demand, rule};
    pub use crate::{
        DatastoreFault as DatastoreTrouble, DockerAction as Deed, DockerEvent as Happening,
        DockerEventBody as Told, DockerEventSubject as Named, ExecStatus as ExecStanding,
        FleetEventKind as What, HostAllocations as Held, Placement as Place,
        PlacementRefusal as Refusal, PlacementSpec as PlacementWish,
    };
    pub mod certificate {
        pub use crate::auth::certificate::CertificateSubject as Holder;
        pub use crate::auth::certificate::*;
    }
    pub mod datastore {
        pub use crate::DatastoreFault as DatastoreTrouble;
        pub use crate::cluster::datastore::*;
    }
    pub mod errand {
        pub use crate::container::guest_operation::GuestOperation as Errand;
        pub use crate::container::guest_operation::*;
    }
    pub mod exec {
        pub use crate::ExecStatus as ExecStanding;
        pub use crate::container::exec::*;
    }
    pub mod explanation {
        pub use crate::PlacementRefusal as Refusal;
        pub use crate::placement::explanation::*;
    }
    pub mod happening {
        pub use crate::docker_event::*;
        pub use crate::{
            DockerAction as Deed, DockerEvent as Happening, DockerEventBody as Told,
            DockerEventSubject as Named,
        };
    }
    pub mod host {
        pub use crate::HostAllocations as Held;
        pub use crate::cluster::host::*;
    }
    pub mod registry {
        pub use crate::image::registry::*;
        pub use crate::image::registry::{
            PullSelector as Wanted, RegistryErrorKind as RegistryTrouble,
        };
    }
    pub mod reservation {
        pub use crate::placement::reservation::*;
        pub use crate::{Placement as Place, PlacementSpec as PlacementWish};
    }
}

pub mod in_availability {
    pub use crate::availability::{
        AffectedVm as Casualty, FailoverBlocker as Hindrance, HaPolicy as Care,
        RecoveryState as Fate,
    };
}

pub mod in_container {
    pub use crate::container::FinishedRun as Ended;
}

pub mod in_event {
    pub use crate::FleetEventKind as What;
}

pub mod in_guest {
    pub use crate::guest::{
        GuestStatus as Standing, UNASSIGNED_MAC as NOBODYS_MAC, WARM_UP_ARGUMENT as REHEARSAL,
    };
}

pub mod in_handover {
    pub use crate::handover::{
        ExecChannelState as Conversation, HandoverOffer as Offer, VmShape as Shape,
    };
}

pub mod in_mobility {
    pub use crate::mobility::{
        MigrationBlocker as Obstacle, MigrationMode as Manner, MigrationOutcome as Outcome,
        MigrationReason as Reason,
    };
}

pub mod in_network {
    pub use crate::network::{
        EXTERNAL_MTU as OUTER_MTU, ExternalNetwork as Outer, LinkTarget as Linked,
    };
}

pub mod in_stream {
    pub use crate::stream::{ImageTransferOrder as BringOrder, VolumeStreamRequest as VolumeAsk};
}

pub mod in_volume {
    pub use crate::volume::is_manual_backup as is_by_hand;
}

pub mod in_availability_witness {
    pub use crate::availability::witness::{
        HostConnectivity as Standing, LeaseObservation as Sighting, LeaseStatus as LeaseSeen,
        LeaseWatch as Watch, WatchedLease as Watched,
    };
}

pub mod in_files {
    pub use crate::files::CP_WHILE_STOPPED_LABEL as OFFLINE_COPIES_LABEL;
}

#[doc(hidden)]
impl crate::FeatureLevel {
    pub const OFFLINE_COPIES: Self = Self::CP_WHILE_STOPPED;
}

#[doc(hidden)]
impl crate::container::guest_operation::GuestOperation {
    pub const fn is_offline_copy(&self) -> bool {
        self.is_cp_while_stopped()
    }
}

#[doc(hidden)]
impl Locks {
    pub fn tell(self, labels: &mut BTreeMap<String, String>, datastore: &str) {
        self.write_labels(labels, datastore)
    }

    pub fn told(labels: &BTreeMap<String, String>, datastore: &str) -> Locks {
        Self::from_labels(labels, datastore)
    }
}

#[doc(hidden)]
impl HostFacts {
    pub fn datastore_troubles(&self) -> impl Iterator<Item = (&str, DatastoreFault)> {
        self.datastore_faults()
    }
}

#[doc(hidden)]
impl Attachments {
    pub fn way_out(&self) -> Option<&Nic> {
        self.default_route_nic()
    }
}

#[doc(hidden)]
impl Trust {
    pub const fn goes_out(self) -> bool {
        self.allows_outbound()
    }
}

#[doc(hidden)]
impl Subnet6 {
    pub fn whose(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        self.embedded_ipv4(address)
    }
}

#[doc(hidden)]
impl Schedulers {
    pub fn says_no_more_than(&self, sent: &Schedulers) -> bool {
        self.has_same_content(sent)
    }
}

#[doc(hidden)]
impl JobState {
    pub const fn goes_on(&self) -> bool {
        self.is_in_progress()
    }
}
