//! The scenarios of the peer, and how their verdicts come about.

use super::*;
use serde_json::{Value, json};

const SCENARIOS: &str = include_str!("../../scenarios/ha.json");

#[test]
fn no_scenario_of_the_peer_fails() {
    let reports: Vec<Report> = read(SCENARIOS).unwrap().iter().map(run).collect();
    let count = |verdict| reports.iter().filter(|report| report.verdict == verdict).count();
    let counts = [Verdict::Pass, Verdict::Fail, Verdict::NotApplicable].map(count);
    assert_eq!(counts, [60, 0, 1], "{}", text(&reports));
}

/// Three hosts; `vm-1` runs on the first, and for the peer on the second from second 241 on.
fn scenario(rounds: &[&str], rules: &Value) -> Scenario {
    let on = json!({"power": "on", "network": "on"});
    let rounds: Vec<Vec<&str>> =
        rounds.iter().map(|round| round.split_terminator(',').collect()).collect();
    let scenario = json!({
        "name": "made-up",
        "hosts": {"a": on, "b": on, "c": on},
        "services": {"vm-1": {"node": "a", "state": "started"}},
        "rules": rules,
        "rounds": rounds,
        "peer": {
            "events": [[1, "started", "vm-1", "a"], [240, "fenced", "a"], [241, "started", "vm-1", "b"]],
            "final_node": {"vm-1": "b"},
            "final_state": {"vm-1": "started"},
            "moves": 0,
        },
    });
    serde_json::from_value(scenario).unwrap()
}

fn check(rounds: &[&str]) -> Report {
    run(&scenario(rounds, &json!([])))
}

#[test]
fn what_a_lost_host_ran_is_back_within_fifteen_seconds() {
    for fault in ["power a off", "network a off"] {
        let report = check(&["", fault, "power a on"]);
        assert_eq!((report.verdict, report.fences.len()), (Verdict::Pass, 1), "{report:?}");
        assert!(report.recovery_seconds["vm-1"] <= 15, "{report:?}");
        assert_eq!(report.peer_recovery_seconds["vm-1"], 121);
    }
}

#[test]
fn a_reboot_freezes_and_neither_a_new_leader_nor_a_new_node_moves_anything() {
    let report = check(&["crm a stop", "reboot a", "restart-lrm a"]);
    let events: Vec<&str> = report.events.iter().map(|event| event.what.as_str()).collect();
    assert_eq!(events, ["started", "freeze", "stopped", "started"]);
    assert_eq!(report.at_the_end["vm-1"].as_deref(), Some("a"));
}

#[test]
fn a_line_has_the_agreed_keys() {
    let line = r#"{"scenario":"made-up","verdict":"pass","reason":"","final":{"vm-1":"a"},"fences":[],"moves":0,"recovery_seconds":{},"events":[[1,"started","vm-1","a"]]}"#;
    assert_eq!(serde_json::to_string(&check(&[])).unwrap(), line);
}

#[test]
fn a_command_without_counterpart_is_named_and_an_unknown_one_is_an_error() {
    let report = check(&["skip-round crm 2"]);
    assert_eq!(report.verdict, Verdict::NotApplicable);
    assert!(report.reason.contains("skip-round crm 2"), "{report:?}");
    let error = read(&SCENARIOS.replace("power node1 on", "power node1 up")).unwrap_err();
    assert!(error.to_string().contains("`power node1 up` is no command"), "{error}");
}

#[test]
fn each_rule_of_the_verdict_can_fail() {
    let rules = json!([{"kind": "node-affinity", "name": "r", "services": ["vm-1"], "nodes": {"a": 1, "b": 2}}]);
    let scenario = scenario(&["", "power a off"], &rules);
    let judge = |events: Value, host: Option<&str>| {
        let mut all: Vec<Event> = serde_json::from_value(events).unwrap();
        all.insert(0, scenario.peer.events[0].clone());
        let layout = host.map(|host| ("vm-1".to_owned(), host.to_owned())).into_iter().collect();
        verdict::judge(&scenario, &all, &layout).map_err(|why| why[..3].to_owned())
    };
    let fenced = json!([130, "fenced", "a"]);
    let started = |second: u64| json!([second, "started", "vm-1", "b"]);
    let broken = |rule: &str| Err(rule.to_owned());
    assert_eq!(judge(json!([fenced, started(241)]), Some("b")), Ok(()));
    assert_eq!(judge(json!([started(129), fenced]), Some("b")), broken("(a)"));
    assert_eq!(judge(json!([fenced, started(131)]), Some("c")), broken("(b)"));
    assert_eq!(judge(json!([fenced, started(131)]), Some("a")), broken("(c)"));
    assert_eq!(judge(json!([fenced]), None), broken("(c)"));
    assert_eq!(
        judge(json!([[50, "migrate", "vm-1", "a", "b"], started(55)]), Some("b")),
        broken("(d)")
    );
    assert_eq!(judge(json!([fenced, started(242)]), Some("b")), broken("(e)"));
}

#[test]
fn rounds_come_when_the_peer_had_them() {
    let scenario = scenario(&["", "delay 0", "delay 100", "delay 200", ""], &json!([]));
    let seconds: Vec<u64> = scenario.timetable().into_iter().map(|(second, _)| second).collect();
    assert_eq!(seconds, [20, 120, 220, 400, 680]);
}
