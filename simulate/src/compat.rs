//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

use crate::engine::EngineError;
use crate::ha::Event;
use crate::mix::{Mix, Workload};
use crate::observer::PlacementObserver;
use crate::plan::{Churn, ChurnResults, Load};
use crate::report::BenchReport;
use berth_model::{PlacementSpec, RuleSpec};
use berth_scheduler::Fleet;
use std::sync::Arc;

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

#[doc(hidden)]
impl Event {
    pub fn is_of(&self, name: &str) -> bool {
        self.has_subject(name)
    }
}

#[doc(hidden)]
impl Mix {
    pub fn wish(&self, number: u64) -> Arc<PlacementSpec> {
        self.spec(number)
    }

    pub fn made_up() -> Mix {
        Self::synthetic()
    }
}

#[doc(hidden)]
impl ChurnResults {
    pub fn tell(&self, report: &mut BenchReport, case: &str) {
        self.add_figures(report, case)
    }
}

#[doc(hidden)]
impl<W: PlacementObserver> Churn<W> {
    pub fn run_watched(
        workload: Workload,
        load: Load,
        rules: &[(&str, RuleSpec)],
        observer: impl FnOnce(&Fleet) -> W,
    ) -> Result<(ChurnResults, W), EngineError> {
        Self::run_observed(workload, load, rules, observer)
    }
}

pub mod in_simulation {
    pub use crate::simulation::feature_mix as swarm;
}
