//! The properties of the feature-mix simulation. A violation starts with the name of its property.
//!
//! | property | file | it holds if |
//! |---|---|---|
//! | progress | `progress`, `drains` | a VM that should run does, and a drain ends, if the oracle finds a host |
//! | agreement | `../cell` | apply accepts every plan that was made on the current fleet |
//! | prediction | `what_if`, `dry_runs`, `explanations` | a fork of the cell does what a query predicted |
//! | protection | `what_if` | after a loss, exactly the VMs that were reported as protected work again |
//! | admitted | `outcomes` | admitted work never stays down while a host that its own rules allow has room |
//! | planned | `planned` | a planned operation leaves nothing down or less protected, unless its preview predicted it |
//! | status | `outcomes` | the status lists everything that should run and does not |
//! | reservation | `reservations` | a VM inherits its reservation, which decides only its first start |
//! | violated rule | `moves` | a move that leaves all rules no worse is accepted, and violations are repaired |
//! | safety | `safety` | the oracle admits every start and move |
//! | slots | `services` | a service's slot has one task, or two of different templates |
//! | minimum | `services` | no move, preemption or rollout leaves a service too few ready replicas |
//! | convergence | `services` | a service converges, or its status names an obstacle that exists |
//! | restore | `restores` | a restored cell finds every newer run and volume, and stops, moves or deletes none |

mod drains;
mod dry_runs;
mod explanations;
mod moves;
mod outcomes;
mod planned;
mod progress;
mod reservations;
mod restores;
mod safety;
mod services;
mod what_if;

pub use moves::migrate_by_name;
pub use outcomes::follow_admission;
pub use reservations::{convert, unpin};
pub use restores::restore_older_backup;
pub use what_if::failure_domain;

use super::Violation;
use super::cell::Cell;
use super::oracle::Oracle;
use crate::simulation::invariants::Step;

type Experiment = fn(&mut Cell) -> Result<(), Violation>;

const EXPERIMENTS: [(&str, Experiment); 11] = [
    ("what-if lose", what_if::lose),
    ("what-if drain", what_if::drain),
    ("balancing advice", what_if::follow_advice),
    ("capacity", dry_runs::capacity),
    ("placement dry run", dry_runs::placements),
    ("container dry run", dry_runs::container),
    ("relaxation", explanations::relaxation),
    ("cluster comparison", explanations::clusters),
    ("migration", moves::complete_migration),
    ("protection", what_if::protection),
    ("planned operation", planned::operate),
];

/// Checks the properties that must hold after every command.
pub fn check_step(cell: &Cell, step: &Step<'_>) -> Result<(), Violation> {
    safety::check_step(cell, step)?;
    services::check_step(cell, step)
}

/// Checks the properties that must hold once the cell has reached a steady state.
pub fn check_settled(cell: &Cell) -> Result<(), Violation> {
    let oracle = Oracle::new(&cell.fleet);
    outcomes::check_admitted(cell, &oracle)?;
    outcomes::check_status(cell)?;
    progress::check(cell, &oracle)?;
    drains::check(cell, &oracle)?;
    services::check_settled(cell)?;
    moves::check_repairs(cell, &oracle)
}

/// Runs a random half of the checks that have to modify the cell. Each runs on its own copy of the
/// cell, which must be in a steady state.
pub fn try_on_forks(cell: &mut Cell) -> Result<(), Violation> {
    for (name, experiment) in EXPERIMENTS {
        if cell.rng.permille(500) {
            cell.note(|| format!("fork: {name}"));
            let mut fork = cell.fork();
            // If the check fails, replace the cell with the modified copy, so that the trace ends
            // with the state in which the violation was found.
            experiment(&mut fork).inspect_err(|_| *cell = fork)?;
        }
    }
    cell.note(|| "fork: back to the cell".to_owned());
    Ok(())
}
