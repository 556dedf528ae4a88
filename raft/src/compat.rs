//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

use crate::group::GroupError;
use crate::machine::StateMachine;
use crate::options::ReplicaId;
use crate::stepped::{Stepped, SteppedPacket};
use std::net::SocketAddr;

pub mod in_root {
    pub use crate::{
        FormerRole as Past, MembershipChange as Change, MembershipRefusal as Refusal,
        PeerProgress as Seen,
    };
    pub mod founding {
        pub use crate::bootstrap::*;
        pub use crate::bootstrap::{
            GroupBootstrapError as FoundingError, GroupPosition as Standing,
            bootstrap_group as found, rebootstrap_group as found_again,
        };
    }
}

pub mod in_stepped {
    pub use crate::stepped::{
        PendingAnswer as Answer, PendingChange as Asking, SteppedDisk as Disk,
        SteppedExit as Ended, SteppedPacket as Letter,
    };
}

#[doc(hidden)]
impl GroupError {
    pub fn passes(&self) -> bool {
        self.is_transient()
    }
}

#[doc(hidden)]
impl<M: StateMachine> Stepped<M> {
    pub fn letters(&mut self) -> Vec<(ReplicaId, SteppedPacket)> {
        self.take_packets()
    }

    pub fn called(&mut self, peer: ReplicaId, address: Option<SocketAddr>) -> bool {
        self.accept_connection(peer, address)
    }

    pub fn work_aside(&mut self) {
        self.run_background_job()
    }

    pub fn begins_aside(&mut self) -> bool {
        self.start_background_job()
    }
}

#[doc(hidden)]
impl SteppedPacket {
    pub fn may_stray(&self) -> bool {
        self.tolerates_unreliable_delivery()
    }
}
