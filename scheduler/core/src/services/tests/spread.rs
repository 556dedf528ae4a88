//! Replicas regain their spread.

use super::*;
use crate::whatif::protection::{Outcome, assess};
use std::sync::Arc;

fn after_host_loss(driver: &Driver) -> Outcome {
    assess(&Arc::new(driver.cell.fleet.clone()), |_| true, &|| false).services[&WEB][0].1
}

#[test]
fn replicas_spread_again_after_a_drain_unless_that_would_stop_one() {
    for (labels, moves, outcome) in
        [("", 4, Outcome::Serves), ("berth.ha.move=cold", 2, Outcome::Restarts)]
    {
        let mut driver = Driver::new(2).deploy(service_spec(4, template(1, labels)));
        assert_eq!(after_host_loss(&driver), Outcome::Serves);
        driver.apply(CommandBody::DrainHost { host: host_id(2) }).unwrap();
        driver.run(60_000);
        assert!(matches!(after_host_loss(&driver), Outcome::StaysDown(_)));
        driver.apply(CommandBody::SetMaintenance { host: host_id(2), maintenance: false }).unwrap();
        driver.run(60_000);
        assert_eq!(
            (driver.cell.fleet.ended_migration_count(), after_host_loss(&driver)),
            (moves, outcome)
        );
        assert_eq!(driver.tasks_created, 4);
    }
}
