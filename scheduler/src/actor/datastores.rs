//! Exports datastore metrics: allocation, limit and alarms.

use super::machine::PublishedState;
use berth_metrics::scheduler::DatastoreMetrics;
use berth_scheduler_core::fleet::Fleet;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval between updates of the datastore metrics.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Updates the datastore metrics until the task is aborted.
pub(super) async fn run(published: PublishedState, metrics: DatastoreMetrics) {
    let mut exported_names = BTreeSet::new();
    loop {
        let fleet = Arc::clone(&published.fleet.borrow());
        let names: BTreeSet<String> =
            fleet.datastores().map(|datastore| datastore.name.clone()).collect();
        if names != exported_names {
            metrics.clear();
            exported_names = names;
        }
        export_metrics(&fleet, &metrics);
        drop(fleet);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn export_metrics(fleet: &Fleet, metrics: &DatastoreMetrics) {
    let problems = fleet.datastore_problems();
    for datastore in fleet.datastores() {
        let (charged, limit) = (datastore.charged, fleet.limit_by_policy(datastore));
        let alarm = fleet.datastore_alarm(datastore, &problems).is_some();
        metrics.set(&datastore.name, charged.0, limit.0, alarm);
    }
}
