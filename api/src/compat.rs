//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

pub mod in_root {
    pub mod placement {
        pub use crate::v1::*;
        pub mod errors {
            pub use crate::v1::errors::ProblemKind as Kind;
            pub use crate::v1::errors::*;
        }
    }
}

pub mod in_docker {
    pub mod fields {
        pub use crate::translate::fields::FieldRefusal as Verdict;
        pub use crate::translate::fields::*;
    }
    pub mod translate {
        pub use crate::translate::container::{
            archive, change, detach, devices, exec, expansion, frame, host_config, listing, signal,
            stats, tmpfs, update,
        };
        pub use crate::translate::image::{platform, reference};
        pub use crate::translate::volume::capacity;
        pub use crate::translate::*;
        pub mod confinement {
            pub use crate::translate::container::confinement::UlimitRequest as UlimitWish;
            pub use crate::translate::container::confinement::*;
        }
        pub mod container {
            pub use crate::translate::container::InspectContext as Surroundings;
            pub use crate::translate::container::*;
        }
        pub mod health {
            pub use crate::translate::container::health::HealthcheckRequest as HealthWish;
            pub use crate::translate::container::health::*;
        }
        pub mod log {
            pub use crate::translate::container::log::LogConfigRequest as LogWish;
            pub use crate::translate::container::log::*;
        }
        pub mod making {
            pub use crate::translate::image::image_config::ImageMetadata as Words;
            pub use crate::translate::image::image_config::*;
        }
        pub mod mounts {
            pub use crate::translate::volume::mounts::*;
            pub use crate::translate::volume::mounts::{
                MountRequests as Wishes, VolumeMountRequest as Wish,
            };
        }
        pub mod name {
            pub use crate::translate::name::generate as made_up;
            pub use crate::translate::name::*;
        }
        pub mod nic {
            pub use crate::translate::network::nic::*;
            pub use crate::translate::network::nic::{
                NicOptions as NicWish, requested_networks as wishes,
            };
        }
        pub mod ports {
            pub use crate::translate::network::ports::external_address as own_place;
            pub use crate::translate::network::ports::*;
        }
        pub mod removal {
            pub use crate::translate::container::removal::RemovalContext as Around;
            pub use crate::translate::container::removal::*;
        }
        pub mod request {
            pub use crate::translate::container::request::CommandWords as Words;
            pub use crate::translate::container::request::*;
        }
        pub mod restart {
            pub use crate::translate::container::restart::RestartPolicyRequest as RestartWish;
            pub use crate::translate::container::restart::*;
        }
        pub mod search {
            pub use crate::translate::image::search::*;
            pub use crate::translate::image::search::{
                SearchFilters as Wishes, split_term as place,
            };
        }
        pub mod spec {
            pub use crate::translate::container::spec::*;
            pub use crate::translate::container::spec::{
                ContainerOptions as Wanted, PlacementScope as Within,
            };
        }
        pub mod top {
            pub use crate::translate::container::top::ColumnContext as Around;
            pub use crate::translate::container::top::*;
        }
        pub mod transfer {
            pub use crate::translate::image::transfer::*;
            pub use crate::translate::image::transfer::{
                TransferDirection as Way, error_line as trouble,
            };
        }
        pub mod volume {
            pub use crate::translate::volume::VolumeSettings as VolumeWish;
            pub use crate::translate::volume::*;
        }
    }
}
