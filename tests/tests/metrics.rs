//! Monitoring: a real Prometheus discovers a cell, evaluates the dashboards' queries, and raises an
//! alert for a killed host.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_metrics::bundled::{DASHBOARDS, RULES};
use berth_tests::cell::{Cell, fetch, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::exposition::Targets;
use berth_tests::prometheus::Prometheus;
use berth_tests::{command_line, from_environment, wait};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(90);
const RULE_TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../metrics/rules/tests.yml");

/// Metrics that must exist once a container VM runs.
const WANTED: &[&str] = &[
    "berth_raft_role",
    "berth_raft_term",
    "berth_raft_commit_index",
    "berth_raft_applied_index",
    "berth_raft_proposals_total",
    "berth_raft_fsync_seconds_bucket",
    "berth_raft_log_bytes",
    "berth_scheduler_placements_total",
    "berth_scheduler_refusals_total",
    "berth_scheduler_decision_seconds_bucket",
    "berth_scheduler_commit_seconds_bucket",
    "berth_scheduler_pending",
    "berth_scheduler_datastore_alarm",
    "berth_api_volumes_overdue",
    "berth_certificate_expires_timestamp_seconds",
    "berth_node_vm_states",
    "berth_node_vm_start_seconds_bucket",
    "berth_node_hypervisor_processes",
    "berth_node_vm_cpu_seconds_total",
    "berth_node_vm_memory_bytes",
    "berth_node_vm_disk_bytes_total",
    "berth_node_datastore_probe_seconds",
    "berth_node_vm_network_bytes_total",
    "berth_actor_mailbox_messages",
    "berth_node_mailbox_messages",
];

#[test]
fn prometheus_discovers_cell_evaluates_dashboards_and_alerts_on_dead_host() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("mt", 17400, few_starts());
    let berth = |line: &str| command_line::ok(&cell, 1, &line.split(' ').collect::<Vec<_>>());
    let prometheus = Prometheus::start(&cell, 17490);
    berth("ha set default --lease-seconds 10");
    berth("endpoint set default --max-cpus 8 --max-memory 4g");
    let docker = cell.docker(1);
    let archive = Cell::image_archive("busybox");
    docker.ok(&["load", "-i", archive.to_str().expect("a text path")]);
    let id = docker.ok(&["run", "-d", "-m", "64m", "busybox", "sh", "-c", "echo up; sleep 3600"]);
    let host = command_line::host_of(&cell, &id);
    let refused = command_line::run(&cell, 1, &["create", "--memory=900g", "busybox", "true"]);
    assert_ne!(refused.code, Some(0), "{refused:?}");
    let find = |query: &str| wait::until(TIMEOUT, query, || prometheus.query(query));

    claim("every process serves valid metrics, and schedulers have no per-container series");
    let targets = Targets::of(&cell);
    for url in targets.schedulers.iter().chain(&targets.nodes) {
        let text = targets.fetch(url).unwrap_or_else(|error| panic!("{url}: {error}"));
        promtool(&["check", "metrics"], &text);
        assert!(targets.nodes.contains(url) || !text.contains(&id[..12]), "{url}");
    }

    claim("Prometheus discovers all six processes, with their labels");
    find(r#"sum(up{component="scheduler", replica=~"1|2|3"}) == 3"#);
    find(r#"sum(up{component="node", cluster="default", host=~"h1|h2|h3"}) == 3"#);
    find("count(up) == 6 and count(berth_build_info) == 6 and count(process_open_fds) == 6");
    find("count(berth_controller_panics_total == 0) == 36");
    find(r#"time() - berth_controller_last_success_timestamp_seconds{controller="services"} < 60"#);
    WANTED.iter().for_each(|name| drop(find(name)));

    claim("allocation and usage have the right values, and a container is joined to its endpoint");
    let joined = format!(r#"{{container="{id}", endpoint="default", host="{host}"}}"#);
    assert_eq!(find(&format!("container:berth_vm_memory:bytes{joined} > 0")).len(), 1);
    let vm = command_line::json(&cell, 1, &["get", "host", &host]);
    let memory = &vm["charged"]["memory_bytes"];
    find(&format!(r#"berth_host_memory_allocated_bytes{{host="{host}"}} == {memory} > 0"#));
    find(&format!(r#"berth_cluster_memory_allocated_bytes{{cluster="default"}} == {memory}"#));
    find(r#"berth_endpoint_quota{endpoint="default", resource="cpu_cores"} == 8"#);

    claim("the API returns the logs and usage of a real guest");
    let read = |what: &str| {
        let text = fetch(&format!("{}/v1/container-vms/{id}/{what}", cell.api(2))).expect(what);
        serde_json::from_str::<Value>(&text).expect("JSON")
    };
    assert_eq!(read("logs")["lines"][0]["text"], "up");
    let usage = read("usage");
    assert!(usage["memory_bytes"].as_u64() > Some(0) && usage["processes"] != 0, "{usage}");

    claim("every dashboard variable and panel returns data");
    let cell_name =
        find("berth_raft_term")[0]["metric"]["cell"].as_str().expect("a cell").to_owned();
    let values =
        [("cell", &*cell_name), ("cluster", "default"), ("host", &host), ("endpoint", "default")];
    let fill = |query: &str| {
        let query = query.replace("$__rate_interval", "1m");
        values.iter().fold(query, |query, (name, value)| query.replace(&format!("${name}"), value))
    };
    for (_, dashboard) in dashboards() {
        for (name, query) in variables(&dashboard) {
            let arguments = query.strip_prefix("label_values(").and_then(|it| it.rsplit_once(", "));
            let (selector, label) = arguments.expect("label_values(SELECTOR, LABEL)");
            assert_eq!(label, format!("{name})"));
            let offered = find(&format!("count by ({name}) ({})", fill(selector)));
            let (_, value) = values.iter().find(|it| it.0 == name).expect("a known variable");
            assert!(offered.iter().any(|it| it["metric"][name] == *value), "{query}: {offered:?}");
        }
        expressions(&dashboard).for_each(|expression| drop(find(&fill(expression))));
    }

    claim("a killed host raises an alert that names the host and clears on revival");
    let dead = || {
        let alerts =
            prometheus.get("alerts", "")?["alerts"].as_array().cloned().unwrap_or_default();
        let is_dead = |it: &Value| it["labels"]["alertname"] == "BerthHostDead";
        Ok::<Vec<Value>, String>(alerts.into_iter().filter(is_dead).collect())
    };
    assert_eq!(dead(), Ok(Vec::new()));
    let state = cell.state.path().display();
    berth(&format!("host kill {host} --state {state}"));
    let alerts = wait::until(TIMEOUT, "the alert fires", || {
        Some(dead()?).filter(|alerts| !alerts.is_empty()).ok_or("no alert".to_owned())
    });
    assert_eq!((alerts.len(), &alerts[0]["state"]), (1, &"firing".into()), "{alerts:?}");
    assert_eq!(
        alerts[0]["annotations"]["summary"],
        format!("Host {host} in cluster default is dead.")
    );
    berth(&format!("host revive {host} --state {state}"));
    find(r#"sum(up) == 6 unless on () ALERTS{alertname="BerthHostDead"}"#);
    let rules = prometheus.get("rules", "").expect("the rules").to_string();
    assert!(rules.contains(r#""health":"ok""#) && !rules.contains(r#""health":"err""#), "{rules}");

    // Without network namespaces, nodes serve plain HTTP on loopback.
    for url in targets.nodes.iter().filter(|url| url.starts_with("https")).take(1) {
        claim("a node serves metrics only to a client with an unrevoked certificate");
        let [certificate, key] = ["pem", "key"].map(|suffix| {
            let file = prometheus.directory.join(format!("monitor-prometheus.{suffix}"));
            file.display().to_string()
        });
        let monitor = Targets { certificate, key, ..Targets::of(&cell) };
        assert!(monitor.fetch(url).is_ok() && fetch(url).is_err());
        berth("ca revoke --role monitor --id prometheus");
        find(r#"sum(up{component="node"}) == 0"#);
    }
}

#[test]
fn each_rule_has_test_case_and_each_alert_has_runbook_entry() {
    promtool(&["test", "rules", RULE_TESTS], "");
    let cases = std::fs::read_to_string(RULE_TESTS).expect("the cases");
    let runbook = include_str!("../../docs/runbook.md");
    let names = |key| {
        let lines = RULES.iter().flat_map(|(_, text)| text.lines());
        lines.filter_map(move |line| line.trim().strip_prefix(key)).collect::<Vec<_>>()
    };
    let entries: Vec<_> = runbook.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    assert_eq!(entries, names("- alert: "));
    let links = entries.iter().map(|name| name.to_lowercase());
    assert_eq!(names("runbook: docs/runbook.md#"), links.collect::<Vec<_>>());
    let alerts = entries.iter().map(|name| format!("alertname: {name}\n"));
    for case in alerts.chain(names("- record: ").iter().map(|name| format!("expr: {name}\n"))) {
        assert!(cases.contains(&case), "no test case covers {case}");
    }
}

#[test]
fn dashboards_are_well_formed_and_use_only_declared_variables() {
    let mut uids = BTreeSet::new();
    for (file, dashboard) in dashboards() {
        assert!(uids.insert(dashboard["uid"].as_str().expect("a uid").to_owned()), "{file}");
        assert!(dashboard["schemaVersion"].as_u64() >= Some(36), "{file}");
        let source = &dashboard["templating"]["list"][0];
        assert_eq!(
            (&source["name"], &source["query"]),
            (&"datasource".into(), &"prometheus".into())
        );
        let mut ids = BTreeSet::new();
        for panel in dashboard["panels"].as_array().expect("panels") {
            assert!(ids.insert(panel["id"].as_u64().expect("an id")), "{file}: {panel}");
            if panel["type"] != "row" {
                assert_eq!(panel["datasource"]["uid"], "${datasource}", "{file}: {panel}");
                assert!(panel["targets"][0]["expr"].is_string(), "{file}: {panel}");
            }
        }
        let known: Vec<_> =
            variables(&dashboard).map(|it| it.0).chain(["__rate_interval"]).collect();
        for expression in expressions(&dashboard) {
            let mut uses = expression.split('$').skip(1);
            assert!(uses.all(|it| known.iter().any(|name| it.starts_with(name))), "{expression}");
            // A query of per-VM metrics must filter by cluster, host or endpoint, or it would read
            // a series for every container VM in the cell.
            let is_narrow =
                ["$cluster", "$host", "$endpoint"].iter().any(|it| expression.contains(it));
            let reads_vms =
                ["berth_node_vm_", "container:"].iter().any(|it| expression.contains(it));
            assert!(is_narrow || !reads_vms, "{file}: {expression}");
        }
    }
}

/// Runs promtool and asserts that it succeeds without warnings.
fn promtool(arguments: &[&str], input: &str) {
    let mut child = Command::new(from_environment("PROMTOOL"))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("PROMTOOL names promtool");
    let stdin = child.stdin.take();
    stdin.expect("stdin is piped").write_all(input.as_bytes()).expect("promtool reads its input");
    let output = child.wait_with_output().expect("promtool ends");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stderr.trim().is_empty(), "{arguments:?}: {stderr}");
}

fn dashboards() -> [(&'static str, Value); 5] {
    DASHBOARDS.map(|(file, text)| (file, serde_json::from_str(text).expect(file)))
}

/// The name and query of each of the dashboard's template variables, except the data source
/// variable.
fn variables(dashboard: &Value) -> impl Iterator<Item = (&str, &str)> {
    let all = dashboard["templating"]["list"].as_array().expect("variables").iter();
    all.filter(|it| it["type"] == "query").map(|it| {
        let query = it["query"].as_str().or(it["query"]["query"].as_str());
        (it["name"].as_str().expect("a name"), query.expect("a query"))
    })
}

fn expressions(dashboard: &Value) -> impl Iterator<Item = &str> {
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    targets.map(|target| target["expr"].as_str().expect("an expression"))
}
