//! Tests of the scenarios in `docs/availability.md` and of the verdict rules.

use super::*;
use serde_json::{Value, json};

const SCENARIOS: &str = include_str!("../../scenarios/availability.json");

#[test]
fn all_scenarios_from_availability_docs_pass() {
    let reports: Vec<ScenarioReport> = read(SCENARIOS).unwrap().iter().map(run).collect();
    let count = |verdict| reports.iter().filter(|report| report.verdict == verdict).count();
    let counts =
        [ScenarioVerdict::Pass, ScenarioVerdict::Fail, ScenarioVerdict::NotApplicable].map(count);
    assert_eq!(counts, [44, 0, 0], "{}", text(&reports));
}

/// Ensures that no scenario would pass on a cell that ignores all faults and commands.
#[test]
fn every_scenario_fails_if_judged_before_first_command() {
    for scenario in read(SCENARIOS).unwrap() {
        let mut operator = Operator::new(&scenario).unwrap();
        while operator.world.leader.now < scenario.timetable()[0].0 * 1000 {
            operator.tick().unwrap();
        }
        let judged = verdict::judge(&scenario, &operator.world.events, &operator.world.layout());
        assert!(judged.is_err(), "{}", scenario.name);
    }
}

#[test]
fn scenario_needs_exactly_one_of_expect_and_peer_keys() {
    let bare = json!({"name": "s", "hosts": {}, "rounds": []});
    let mut both = bare.clone();
    both["expect"] = json!({"events": {}, "running": {}});
    both["peer"] = json!({"events": [], "final_node": {}, "final_state": {}, "moves": 0});
    for scenario in [bare, both] {
        let error = read(&json!([scenario]).to_string()).unwrap_err().to_string();
        assert_eq!(error, "scenario s needs exactly one of `expect` and `peer`");
    }
}

#[test]
fn missing_fence_or_violated_rule_fails_scenario_despite_matching_expectation() {
    let rule = json!({"kind": "node-affinity", "name": "r", "services": ["vm-1"], "nodes": {"a": 1}, "strict": 1});
    let mut scenario = scenario(&[], &json!([rule]));
    let events = json!({"a": ["fenced"], "vm-1": ["started a", "started b"]});
    let expect = json!({"events": events, "running": {"vm-1": "b"}});
    scenario.expect = serde_json::from_value(expect).unwrap();
    let layout = Layout::from([("vm-1".to_owned(), "b".to_owned())]);
    let mut events = scenario.peer.events.clone();
    assert_eq!(verdict::judge(&scenario, &events, &layout).unwrap_err(), "(b) rule r is violated");
    scenario.rules.clear();
    assert_eq!(verdict::judge(&scenario, &events, &layout), Ok(()));
    events.swap(1, 2);
    assert!(verdict::judge(&scenario, &events, &layout).unwrap_err().starts_with("(a)"));
}

#[test]
fn report_shows_other_ha_manager_figures_only_if_scenario_records_them() {
    let compared = text(&[check(&["", "power a off"])]);
    assert!(compared.contains("pass, moves 0 (peer 0)\n"), "{compared}");
    assert!(compared.contains(" s (peer 121 s)\n"), "{compared}");
    assert!(
        compared.ends_with("1 of 1 recoveries take at most half the peer's time"),
        "{compared}"
    );
    let own = text(&[run(&read(SCENARIOS).unwrap()[0])]);
    assert!(own.contains("runs again after") && !own.contains("peer"), "{own}");
}

/// Builds a scenario with three hosts and `vm-1` on the first host. In the scenario's recorded
/// events, the reference HA manager restarts `vm-1` on the second host after 241 seconds.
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

fn check(rounds: &[&str]) -> ScenarioReport {
    run(&scenario(rounds, &json!([])))
}

#[test]
fn services_of_lost_host_restart_within_fifteen_seconds() {
    for fault in ["power a off", "network a off"] {
        let report = check(&["", fault, "power a on"]);
        assert_eq!((report.verdict, report.fences.len()), (ScenarioVerdict::Pass, 1), "{report:?}");
        assert!(report.recovery_seconds["vm-1"] <= 15, "{report:?}");
        assert_eq!(report.peer_recovery_seconds["vm-1"], 121);
    }
}

#[test]
fn host_reboot_leader_election_and_node_restart_do_not_move_services() {
    let report = check(&["crm a stop", "reboot a", "restart-lrm a"]);
    let events: Vec<&str> = report.events.iter().map(|event| event.what.as_str()).collect();
    assert_eq!(events, ["started", "freeze", "stopped", "started"]);
    assert_eq!(report.at_the_end["vm-1"].as_deref(), Some("a"));
}

#[test]
fn report_serializes_with_documented_json_keys() {
    let line = r#"{"scenario":"made-up","verdict":"pass","reason":"","final":{"vm-1":"a"},"fences":[],"moves":0,"recovery_seconds":{},"events":[[1,"started","vm-1","a"]]}"#;
    assert_eq!(serde_json::to_string(&check(&[])).unwrap(), line);
}

#[test]
fn unsupported_command_is_reported_and_unknown_command_is_rejected() {
    let report = check(&["skip-round crm 2"]);
    assert_eq!(report.verdict, ScenarioVerdict::NotApplicable);
    assert!(report.reason.contains("skip-round crm 2"), "{report:?}");
    let error = read(&SCENARIOS.replace("power h1 on", "power h1 up")).unwrap_err();
    assert!(error.to_string().contains("`power h1 up` is not a scenario command"), "{error}");
}

#[test]
fn violation_of_each_scenario_pass_criterion_is_detected() {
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
fn command_round_start_times_account_for_delay_commands() {
    let scenario = scenario(&["", "delay 0", "delay 100", "delay 200", ""], &json!([]));
    let seconds: Vec<u64> = scenario.timetable().into_iter().map(|(second, _)| second).collect();
    assert_eq!(seconds, [20, 120, 220, 400, 680]);
}
