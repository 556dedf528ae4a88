//! Generates docs/reference/metrics.md from the metrics that the crate registers.

use crate::{Registry, api, backup, certificate, clones, disk, node, raft, scheduler, vm};
use prometheus::core::Collector;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

const INTRODUCTION: &str = "\
# Metrics reference

<!-- Generated from the code: UPDATE_EXPECT=1 cargo xtask test reference -->

A scheduler serves `/metrics` on its API listener, and a node on `metrics_listen`. [Monitoring](../monitoring.md) says how to
collect them. A metric with labels may be absent until it has a value.
";

thread_local! {
    /// A table row for each metric that this thread has registered, by name.
    static ROWS: RefCell<BTreeMap<String, String>> = RefCell::default();
}

pub fn record(metric: &dyn Collector) {
    for (description, family) in metric.desc().into_iter().zip(metric.collect()) {
        let (name, help) = (&description.fq_name, description.help.replace('|', "\\|"));
        let kind = format!("{:?}", family.get_field_type()).to_lowercase();
        let labels: Vec<_> = description.variable_labels.iter().map(|l| format!("`{l}`")).collect();
        let row = format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
        ROWS.with_borrow_mut(|rows| rows.insert(name.clone(), row));
    }
}

#[test]
fn metrics_reference_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    let registry = Registry::new();
    let mut section = |title: &str| {
        page += &format!(
            "\n## {title}\n\n| Metric | Type | Labels | Description |\n|---|---|---|---|\n"
        );
        page.extend(ROWS.take().into_values());
    };
    crate::fleet::FleetMetrics::register(&registry).unwrap();
    section("Leader: clusters, datastores, hosts and endpoints");
    scheduler::SchedulerMetrics::register(&registry).unwrap();
    section("Scheduler: fleet, placement and HA");
    api::ApiMetrics::register(&registry).unwrap();
    section("Scheduler: APIs");
    raft::RaftMetrics::register(&registry).unwrap();
    section("Scheduler: Raft");
    backup::BackupMetrics::register(&registry).unwrap();
    disk::DiskMetrics::register(&registry).unwrap();
    section("Scheduler: backups and disk space");
    node::NodeMetrics::register(&registry).unwrap();
    section("Node: host, keeper and switch");
    vm::VmMetrics::register(&registry).unwrap();
    clones::CloneMetrics::register(&registry).unwrap();
    section("Node: container VMs and the warm pool");
    certificate::register(&registry, 0).unwrap();
    crate::process::register(&registry).unwrap();
    section("Scheduler and node");
    for name in names_in(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))) {
        assert!(page.contains(&format!("| `{name}` |")), "this test does not register {name}");
    }
    expect_test::expect_file!["../../docs/reference/metrics.md"].assert_eq(&page);
}

/// Returns all string literals in the files below `path` that look like metric names.
fn names_in(path: &Path) -> Vec<String> {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flat_map(|entry| names_in(&entry.unwrap().path())).collect();
    }
    let is_name = |text: &&str| {
        let is_word = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        is_word && text.starts_with("berth_") && !text.ends_with('_')
    };
    std::fs::read_to_string(path).unwrap().split('"').filter(is_name).map(str::to_owned).collect()
}
