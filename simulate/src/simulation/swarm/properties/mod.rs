//! The properties of the swarm simulation. A violation starts with the name of its property.
//!
//! | property | file | it holds if |
//! |---|---|---|
//! | progress | `progress`, `drains` | a VM that should run does, and a drain ends, if the oracle finds a host |
//! | agreement | `../cell` | apply accepts every plan that was made on the current fleet |
//! | prediction | `what_if`, `dry_runs`, `explanations` | a fork of the cell does what a query predicted |
//! | reservation | `reservations` | a VM inherits its reservation, which decides only its first start |
//! | violated rule | `moves` | a move that leaves all rules no worse is accepted, and violations are repaired |
//! | safety | `safety` | the oracle admits every start and move |

mod drains;
mod dry_runs;
mod explanations;
mod moves;
mod progress;
mod reservations;
mod safety;
mod what_if;

pub use moves::migrate_by_name;
pub use reservations::{convert, unpin};
pub use safety::check_step;
pub use what_if::failure_domain;

use super::Violation;
use super::cell::Cell;
use super::oracle::Oracle;

type Experiment = fn(&mut Cell) -> Result<(), Violation>;

const EXPERIMENTS: [(&str, Experiment); 9] = [
    ("what-if lose", what_if::lose),
    ("what-if drain", what_if::drain),
    ("balancing advice", what_if::follow_advice),
    ("capacity", dry_runs::capacity),
    ("placement dry run", dry_runs::placements),
    ("container dry run", dry_runs::container),
    ("relaxation", explanations::relaxation),
    ("cluster comparison", explanations::clusters),
    ("migration", moves::complete_migration),
];

/// Checks the properties that must hold once the cell has reached a steady state.
pub fn check_settled(cell: &Cell) -> Result<(), Violation> {
    let oracle = Oracle::new(&cell.fleet);
    progress::check(cell, &oracle)?;
    drains::check(cell, &oracle)?;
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
