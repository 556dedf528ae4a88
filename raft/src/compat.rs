//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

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
