//! A cluster's settings for the balancing that reaches beyond its hosts: between clusters, and between
//! datastores.

use crate::availability::BalancingMode;
use serde::{Deserialize, Serialize};

/// The order of the fields is the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellBalancing {
    /// Applies to moves into and out of the cluster.
    pub clusters: BalancingMode,
    /// Applies to the datastores that the cluster's hosts reach.
    pub storage: BalancingMode,
    /// The percentage of used space below which storage balancing keeps a datastore.
    pub space_threshold: u8,
}

impl CellBalancing {
    pub const THRESHOLD_MIN: u8 = 10;
    pub const THRESHOLD_MAX: u8 = 99;
    pub const DEFAULT: CellBalancing = CellBalancing {
        clusters: BalancingMode::Advise,
        storage: BalancingMode::Advise,
        space_threshold: 80,
    };
}

impl BalancingMode {
    /// Whether this mode allows everything that `other` allows.
    pub fn includes(self, other: BalancingMode) -> bool {
        self == other || self == BalancingMode::Automatic || other == BalancingMode::Off
    }
}
