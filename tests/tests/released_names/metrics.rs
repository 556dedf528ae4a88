//! Released metric names, listed as `name`, and their labels, listed as `name{label}`.
//!
//! The scopes `scheduler` and `node` have the metrics that an idle process serves. The scope
//! `registered` has the metrics that appear only after their first use, or with backups configured.

use std::path::Path;
use std::time::Duration;

use berth_metrics::{
    IntGauge, Registry, api, backup, clones, disk, fleet, node, raft, scheduler, vm,
};
use berth_tests::cell::files_below;
use berth_tests::exposition::Targets;
use berth_tests::wait;

use super::list::{self, Item, Items, item};
use super::simulated_cell;

const KIND: &str = "metrics";
const REGISTERED: &str = "registered";

#[test]
fn released_metrics_and_labels_still_exist() {
    let cell = simulated_cell("rn-metrics", 29500);
    let targets = Targets::of(&cell);
    if list::recording().is_some() {
        let mut listed = served(&targets);
        let is_served = |name: &String| listed.iter().any(|(_, served)| served == name);
        let mut others = names_in_source();
        others.retain(|name| !is_served(name));
        listed.extend(others.iter().map(|name| item(REGISTERED, name)));
        list::record(KIND, &listed);
    }
    let is_present = |served: &Items, item: &Item| {
        if item.0 == REGISTERED { is_registered(&item.1) } else { served.contains(item) }
    };
    let released = list::released(KIND);
    // Poll, because some metric series appear only after a process's first periodic measurement.
    let served = wait::until(Duration::from_secs(30), "every released metric is exported", || {
        let served = served(&targets);
        list::check(&released, |item| is_present(&served, item)).map(|()| served)
    });
    let absent = [
        ("node", "berth_raft_role"),
        ("scheduler", "berth_raft_role{absent}"),
        (REGISTERED, "berth_absent"),
    ];
    list::assert_kept(&released, &absent, |item| is_present(&served, item));
}

fn served(targets: &Targets) -> Items {
    let mut items = Items::new();
    for (scope, url) in [("scheduler", &targets.schedulers[0]), ("node", &targets.nodes[0])] {
        let text = targets.fetch(url).unwrap_or_else(|error| panic!("{url}: {error}"));
        let mut metric = "";
        for line in text.lines().filter(|line| !line.starts_with("# HELP")) {
            if let Some(declaration) = line.strip_prefix("# TYPE ") {
                metric = declaration.split(' ').next().expect("a name");
                items.insert(item(scope, metric));
            } else if let Some((_, labels)) = line.split_once('{') {
                for (label, _) in labels.split("\",").filter_map(|pair| pair.split_once('=')) {
                    items.insert(item(scope, &format!("{metric}{{{label}}}")));
                }
            }
        }
    }
    items
}

/// Whether the code defines a metric with this name. Tests this by registering a duplicate: a
/// Prometheus registry does not list metrics without series, but it rejects a second metric with
/// the same name.
fn is_registered(name: &str) -> bool {
    let registry = Registry::new();
    api::ApiMetrics::register(&registry).expect("a new registry");
    backup::BackupMetrics::register(&registry).expect("a new registry");
    clones::CloneMetrics::register(&registry).expect("a new registry");
    disk::DiskMetrics::register(&registry).expect("a new registry");
    fleet::FleetMetrics::register(&registry).expect("a new registry");
    node::NodeMetrics::register(&registry).expect("a new registry");
    raft::RaftMetrics::register(&registry).expect("a new registry");
    scheduler::SchedulerMetrics::register(&registry).expect("a new registry");
    vm::VmMetrics::register(&registry).expect("a new registry");
    let second = IntGauge::new(name, "A second one.").expect("a valid metric name");
    registry.register(Box::new(second)).is_err()
}

/// The string literals of the metrics crate that look like a metric's name.
fn names_in_source() -> Vec<String> {
    let is_name = |text: &&str| {
        let is_word = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        is_word && text.starts_with("berth_") && !text.ends_with('_')
    };
    let mut names = Vec::new();
    for file in files_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../metrics/src")) {
        let source = std::fs::read_to_string(file).expect("a source file");
        names.extend(source.split('"').filter(is_name).map(str::to_owned));
    }
    names
}
