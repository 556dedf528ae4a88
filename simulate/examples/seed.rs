//! Runs one simulation and prints its trace, to debug a seed. An optional third argument names a
//! bug to inject.
//!
//! `cargo run -p berth-simulate --example seed -- 52 10000 PromiseBeforeSync > trace`

use berth_simulate::simulation::{Options, Trace, run};
use berth_wire::planted::{Bug, plant};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut number = |default| arguments.next().map_or(Ok(default), |text| text.parse());
    let options = Options { seed: number(1)?, steps: number(10_000)? };
    if let Some(name) = arguments.next() {
        let bug = Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name);
        plant(Some(bug.ok_or("no such bug; they stand in wire/src/planted.rs")?));
    }
    let report = run(options, Trace::to(std::io::stdout()))?;
    std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{report:?}\n"))?;
    Ok(())
}
