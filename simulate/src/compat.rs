//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

pub mod in_root {
    pub use crate::BenchReport as Sheet;
    pub mod storm {
        pub use crate::simulation::*;
        pub use crate::simulation::{SimulationReport as Report, SimulationVerdict as Verdict};
    }
}

pub mod in_ha {
    pub use crate::ha::{ScenarioReport as Report, ScenarioVerdict as Verdict};
}

pub mod in_history {
    pub use crate::history::{HistoryError as Fault, RegisterAction as Deed};
}

pub mod in_plan {
    pub use crate::plan::ChurnResults as Measured;
}
