//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

pub mod in_root {
    pub use berth_scheduler_core::planner::placing::{
        PlaceItemRequest as PlaceWish, PlacedItem as Placed,
    };
    pub use berth_scheduler_core::whatif::{WhatIfQuery as Question, WhatIfResult as Answer};
    pub use berth_scheduler_core::{assignment, liveness};
    pub use berth_scheduler_solvers::{balancing, packing};
    pub mod detection {
        pub use berth_scheduler_core::detection::DetectorAction as Step;
        pub use berth_scheduler_core::detection::*;
    }
    pub mod directory {
        pub use berth_scheduler_core::directory::SentDirectory as Sent;
        pub use berth_scheduler_core::directory::*;
    }
    pub mod failover {
        pub use berth_scheduler_solvers::failover::*;
        pub use berth_scheduler_solvers::failover::{CpuMemory as Room, PlanningEffort as Effort};
    }
    pub mod fleet {
        pub use berth_scheduler_core::fleet::*;
        pub use berth_scheduler_core::fleet::{
            DatastoreProblems as DatastoreTroubles, ReplicaInfo as Speaker,
        };
        pub mod admit {
            pub use berth_scheduler_core::fleet::admit::DiskAssignment as Chosen;
            pub use berth_scheduler_core::fleet::admit::*;
            pub use berth_scheduler_core::placement::{
                AdmissionRequest as Wish, HostFilter as Filter, LoadBasis as Load,
            };
        }
        pub mod rules {
            pub use berth_scheduler_core::fleet::rules::*;
            pub use berth_scheduler_core::fleet::rules::{
                BucketCounts as Tally, BucketHosts as Members, GroupCounts as Group,
                HostPosition as Stand, MatchedRules as Matched, PlacedSubject as Placed,
                PlacementBuckets as Where, RuleMatch as Spoken, ScopeBuckets as Level,
            };
        }
    }
    pub mod mobility {
        pub use berth_scheduler_core::mobility::MoveProposal as Proposal;
        pub use berth_scheduler_core::mobility::*;
    }
    pub mod placement {
        pub use berth_scheduler_core::placement::*;
        pub use berth_scheduler_core::placement::{
            AdmissionRequest as Wish, HostFilter as Filter, LoadBasis as Load,
            PlacementIndex as Mirror, PlacementQuery as Ask,
        };
        pub mod keeping {
            pub use berth_scheduler_core::placement::failover_capacity::*;
            pub use berth_scheduler_core::placement::failover_capacity::{
                FailoverCapacity as Keeping, MemberKey as Key, MemberSpec as Newcomer,
            };
        }
        pub mod mirror {
            pub use berth_scheduler_core::placement::PlacementIndex as Mirror;
            pub use berth_scheduler_core::placement::index::*;
        }
    }
    pub mod planner {
        pub use berth_scheduler_core::planner::PlanOutcome as Outcome;
        pub use berth_scheduler_core::planner::*;
        pub mod placing {
            pub use berth_scheduler_core::planner::placing::*;
            pub use berth_scheduler_core::planner::placing::{
                FinishedJob as Done, PlaceBatch as Wanted, PlaceFailure as PlaceTrouble,
                PlaceItemRequest as PlaceWish, PlacedItem as Placed, PlacementWorker as Desk,
                ReserveOutcome as Outcome, ReserveProposal as Proposal, WorkerCounts as Counts,
                WorkerLimits as Limits,
            };
        }
    }
    pub mod whatif {
        pub use berth_scheduler_core::whatif::*;
        pub use berth_scheduler_core::whatif::{
            MoveSubject as Subject, WhatIfQuery as Question, WhatIfResult as Answer,
        };
    }
}

pub mod in_actor {
    pub mod watching {
        pub use crate::actor::watchers::WatchGuard as Watching;
        pub use crate::actor::watchers::*;
    }
}

pub mod in_backup {
    pub use crate::backup::BackupHeader as Header;
}

pub mod in_replicas {
    pub use berth_raft::{MembershipChange as Change, MembershipRefusal as Refusal};
}

pub mod in_actor_machine {
    pub use crate::actor::machine::{Leadership as Reign, PublishedState as Published};
}

pub mod in_backup_restore {
    pub use crate::backup::restore::RestoredCell as Begun;
}

pub mod in_backup_schedule {
    pub use crate::backup::schedule::{BackupFile as Kept, backup_files as kept};
}
