//! Bin packing: uses few hosts for a changing mix of VM shapes.
//!
//! There are three parts, each a pure function. [`Guide`] learns the mix and estimates the waste of
//! a placement, for the pack strategy. [`plan_moves`] empties hosts in the background by live
//! migration, within a budget. [`lower_bound`] reports the minimum number of hosts.
//!
//! Guarantees: deterministic, bounded work, and no panic on any input.
//!
//! Does not: depend on the fleet, host names or rules. The caller passes dense rows and a
//! predicate. Learning uses floats (in `prices` and `simplex`), but all results are integers, and
//! apply never calls this module.

mod bound;
mod free_capacity;
mod grid;
mod guide;
mod knapsack;
mod moves;
mod prices;
mod settings;
mod shapes;
mod simplex;

pub use bound::lower_bound;
pub use guide::Guide;
pub use moves::{Budget, HostRow, Move, Plan, VmRow, plan_moves};
pub use settings::{Settings, SettingsError};
