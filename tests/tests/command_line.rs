//! `berth run`, `events` and the verbs of the nouns, on a cell with the simulated hypervisor.

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::docker::Outcome;
use berth_tests::{command_line, wait};
use serde_json::Value;
use std::time::Duration;

#[test]
fn cli_runs_containers_and_filters_lists_and_events() {
    let _claims = Claims::begin();
    let options = ["--hypervisor", "simulated", "--isolation", "processes", "--spares", "0"];
    let cell = Cell::up_with("cm", 28700, &options);
    cell.docker(1).load(&["busybox"]);
    berth(&cell, "create --endpoint default --name vm-100 -m 64m busybox forever");
    berth(&cell, "run -d --name vm-10 -m 64m --host h1 busybox forever");
    berth(&cell, "run -d --name vm-2 -m 64m --host h2 busybox forever");

    independently(|| check_lists(&cell));
    independently(|| check_events(&cell));
    independently(|| check_run_settings(&cell));
    independently(|| check_apply(&cell));
    independently(|| check_nouns(&cell));
    independently(|| check_several_objects(&cell));
    independently(|| check_cluster_settings(&cell));
    independently(|| check_run_outlasts_failures(&cell));
}

fn check_run_outlasts_failures(cell: &Cell) {
    claim("run keeps the output and exit code across a restart of the node and the scheduler");
    let script = "print before; sleep 8; print after; exit 5";
    let words = ["run", "--name", "job", "-m", "64m", "--host", "h1", "busybox", script];
    let outcome = std::thread::scope(|scope| {
        let running = scope.spawn(|| command_line::run(cell, 1, &words));
        wait::until(Duration::from_secs(60), "the job has printed", || {
            let logs = run(cell, "logs job");
            if logs.stdout.contains("before") { Ok(()) } else { Err(format!("{logs:?}")) }
        });
        cell.kill_processes(&["node"]);
        cell.kill_scheduler(1);
        running.join().expect("the command has run")
    });
    assert_eq!(outcome.code, Some(5), "{outcome:?}");
    cell.await_scheduler(1);
    // A simulated VM ends with its node, so the log has the lines of two runs.
    assert_eq!(outcome.stdout.trim(), berth(cell, "logs job"), "{outcome:?}");
    assert!(outcome.stdout.ends_with("before\nafter\n"), "{outcome:?}");
}

fn check_lists(cell: &Cell) {
    claim("lists are in natural order, and filters select objects");
    assert_eq!(names(cell, "get vms"), ["vm-2", "vm-10", "vm-100"]);
    assert_eq!(names(cell, "get vms --state running"), ["vm-2", "vm-10"]);
    assert_eq!(names(cell, "get vms --state running --host h1"), ["vm-10"]);
    assert_eq!(names(cell, "get vms --endpoint default --search M-10"), ["vm-10", "vm-100"]);
    assert_eq!(names(cell, "get hosts --condition connected"), ["h1", "h2", "h3"]);

    claim("a limit selects the first names, and stderr reports the others");
    assert_eq!(names(cell, "get vms --limit 2"), ["vm-2", "vm-10"]);
    assert!(run(cell, "get vms --limit 2").stderr.contains("more objects exist"));
    assert_eq!(run(cell, "get vms --limit 3").stderr, "");

    claim("a filter that the kind lacks is refused by name");
    let refused = run(cell, "get images --host h1");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains("--host does not apply to images"), "{refused:?}");
}

fn check_nouns(cell: &Cell) {
    claim("every kind that `get` accepts is listed alike with the noun first");
    let help = run(cell, "get nothing").stderr;
    let kinds = help
        .split_once("[possible values: ")
        .and_then(|it| it.1.split_once(']'))
        .expect("the kinds")
        .0;
    let kinds: Vec<&str> = kinds.split(", ").filter(|it| *it != "tasks").collect();
    assert!(kinds.len() > 25, "{help}");
    for kind in kinds {
        let header = |line: String| {
            let text = berth(cell, &line);
            Vec::from_iter(
                text.lines().next().expect("a header").split_whitespace().map(str::to_owned),
            )
        };
        assert_eq!(header(format!("get {kind}")), header(format!("{kind} list")), "{kind}");
    }
    assert!(berth(cell, "describe replica 1").contains("role:"));
    assert!(run(cell, "replica show 7").stderr.contains("there is no replica `7`"));

    claim("lists take the selectors of rules");
    berth(cell, "host label h1 --set tier=gold");
    berth(cell, "host label h2 --set tier=silver");
    assert_eq!(names(cell, "host list -l tier=gold,silver"), ["h1", "h2"]);
    assert_eq!(names(cell, "host list -l tier!=gold --limit 1"), ["h2"]);
    assert_eq!(names(cell, "host list -l cluster=default,!tier"), ["h3"]);
    assert!(run(cell, "host list -l tier=~gold").stderr.contains("is not a selector"));
}

fn check_several_objects(cell: &Cell) {
    claim("a command continues after a missing object, and fails");
    for name in ["one", "two", "volume"] {
        berth(
            cell,
            &format!(
                "container run -d --name {name} -l set=x -m 64m -v {name}:/data busybox forever"
            ),
        );
    }
    assert_eq!(names(cell, "vm list -l set=x,y"), ["one", "two", "volume"]);
    let stopped = run(cell, "stop one absent two");
    assert!(stopped.code == Some(1) && stopped.stderr.contains("1 of 3 failed"), "{stopped:?}");
    assert_eq!(names(cell, "vm list -l set=x --state exited"), ["one", "two"]);
    assert_eq!(names(cell, "container restart two one"), ["one", "two"]);
    for line in ["delete svc one -f", "delete -fo json endpoint one"] {
        assert!(run(cell, line).stderr.contains("nothing was deleted"), "{line}");
    }
    assert_eq!(berth(cell, "delete one two --force"), "one deleted\ntwo deleted");

    claim("`delete KIND NAME` deletes nothing while a container VM has the kind's name");
    let refused = run(cell, "delete volume one");
    assert!(refused.stderr.contains("both a kind and the name of a container VM"), "{refused:?}");
    assert_eq!(names(cell, "volume get one two"), ["one", "two"]);
    assert!(run(cell, "volume delete volume").stderr.contains("was not deleted"));
    berth(cell, "delete volume --force");
    berth(cell, "delete volume one default/two volume");
    assert_eq!(run(cell, "volume show one").code, Some(1));
}

fn check_cluster_settings(cell: &Cell) {
    claim("`cluster set` changes settings of every group, and accepts what `cluster show` prints");
    let settings = || {
        let text = berth(cell, "cluster show default");
        let lines = text
            .split_once("Settings:\n")
            .expect("the settings")
            .1
            .lines()
            .take_while(|it| !it.is_empty());
        Vec::from_iter(
            lines.map(|it| format!("--{}", it.split_whitespace().collect::<Vec<_>>().join("="))),
        )
    };
    let before = settings();
    let flags = [
        "--memory-reserve=12.5%",
        "--move-back=true",
        "--space-threshold=70%",
        "--fail-over-to=none",
    ];
    berth(cell, &format!("cluster set default {}", flags.join(" ")));
    assert_eq!(Vec::from_iter(settings().into_iter().filter(|it| !before.contains(it))), flags);
    berth(cell, &format!("cluster set default {}", before.join(" ")));
    assert_eq!(settings(), before);
}

fn check_events(cell: &Cell) {
    let events = |flags: &str| -> Vec<Value> {
        let lines = berth(cell, &format!("events -o json {flags}"));
        lines.lines().map(|line| serde_json::from_str(line).expect("an event")).collect()
    };
    claim("events are filtered by object and by kind");
    let all = events("--object vm-2");
    assert!(all.len() > 2 && all.iter().all(|event| event["name"] == "vm-2"), "{all:?}");
    let hosts = events("--kind host");
    assert!(!hosts.is_empty() && hosts.iter().all(|event| event["kind"] == "host"), "{hosts:?}");

    claim("--tail selects the newest events, and --limit the oldest");
    assert_eq!(events("--object vm-2 --tail 2"), all[all.len() - 2..]);
    assert_eq!(events("--object vm-2 --limit 2"), all[..2]);
    assert!(run(cell, "events --limit 1").stderr.contains("more events exist"));
}

fn check_run_settings(cell: &Cell) {
    claim("run -d creates a missing volume, mounts it and publishes a port");
    let flags = "--name web -m 64m -v data:/data:ro -p 127.0.0.1:28790:80 --restart on-failure:3";
    let id = berth(cell, &format!("run -d {flags} busybox forever"));
    let vm = command_line::json(cell, 1, &["get", "vm", "web"]);
    assert_eq!(vm["id"], id.as_str(), "{vm}");
    assert_eq!(vm["endpoint"], "default", "{vm}");
    assert_eq!(vm["state"]["phase"], "running", "{vm}");
    assert_eq!(vm["ports"][0], "127.0.0.1:28790->80/tcp", "{vm}");
    assert_eq!(names(cell, "get volumes --search data"), ["data"]);

    claim("describe shows the mount and the restart policy");
    let description = berth(cell, "describe vm web");
    for setting in ["data:/data:ro", "on-failure:3"] {
        assert!(description.contains(setting), "{description}");
    }
}

fn check_apply(cell: &Cell) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let apply = |text: &str, flags: &str| {
        std::fs::write(directory.path().join("cell.yaml"), text).expect("a writable directory");
        run(cell, &format!("apply -f {}{flags}", directory.path().display()))
    };
    let team = "\u{feff}---\r\nkind: endpoint\r\nname: team\r\nquota:\r\n  container_vms: 5\r\n";
    claim("a dry run prints a diff, and a second apply changes nothing");
    let diff = apply(team, " --dry-run").expect_success("apply");
    assert!(diff.contains("+ quota.container_vms: 5"), "{diff}");
    assert_eq!(apply(team, " --check").code, Some(3));
    assert!(apply(team, "").expect_success("apply").contains("create endpoint team"));
    assert_eq!(apply(team, "").expect_success("apply"), "0 changed, 1 unchanged");
    assert_eq!(apply(team, " --check").code, Some(0));

    claim("an error names the file, line and field");
    let refused = apply(&team.replace('5', "-5"), "");
    assert!(refused.stderr.contains("cell.yaml:5: quota.container_vms: "), "{refused:?}");

    for (text, error) in [
        ("kind: cluster\n\tname: a\n", "cell.yaml:2: found a tab; indent with spaces"),
        ("kind: cluster\nname: a\n\x1a", "cell.yaml:3: remove the control character"),
        (
            "kind: rule\nname: a\nrule: {kind: apart, scope: host}\nlabels:\n  a b: c\n",
            "cell.yaml:5: labels.a b: ",
        ),
    ] {
        let refused = apply(text, "");
        assert!(refused.stderr.contains(error), "{refused:?}");
    }

    claim("an export lists datastores by name, because their ids differ between cells");
    berth(cell, "rule create r --select a=b datastores shared h2-local h1-local");
    let rule = command_line::json(cell, 1, &["get", "rule", "r"]);
    assert_eq!(rule["rule"]["names"], serde_json::json!(["h1-local", "h2-local", "shared"]));

    claim("an export applies without changes");
    let report = apply(&berth(cell, "export"), " --prune").expect_success("apply");
    assert!(report.starts_with("0 changed"), "{report}");
}

fn run(cell: &Cell, line: &str) -> Outcome {
    command_line::run(cell, 1, &line.split(' ').collect::<Vec<_>>())
}

fn berth(cell: &Cell, line: &str) -> String {
    run(cell, line).expect_success(line)
}

fn names(cell: &Cell, line: &str) -> Vec<String> {
    let list = command_line::json(cell, 1, &line.split(' ').collect::<Vec<_>>());
    let name = |item: &Value| item["name"].as_str().expect("a name").to_owned();
    list.as_array().expect("a list").iter().map(name).collect()
}
