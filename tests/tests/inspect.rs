//! `berth status`, `describe`, `get --watch` and `support-bundle`, on a cell of simulated container VMs.

use std::process::{Command, Stdio};
use std::time::Duration;

use berth_tests::cell::{Cell, files_below};
use berth_tests::claims::{Claims, claim};
use berth_tests::{command_line, from_environment, wait};

const TIMEOUT: Duration = Duration::from_secs(90);
const SECRET: &str = "hunter2-hunter2";

#[test]
fn cli_shows_failover_and_support_bundle_omits_secrets() {
    let _claims = Claims::begin();
    let options = ["--hypervisor", "simulated", "--isolation", "processes", "--spares", "0"];
    let cell = Cell::up_with("in", 28200, &options);
    let run = |line: &str| command_line::run(&cell, 1, &line.split(' ').collect::<Vec<_>>());
    let berth = |line: &str| run(line).expect_success(line);
    let state = cell.state.path();
    berth("ha set default --lease-seconds 10");
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    let (variable, label) = (format!("--env=KEY={SECRET}"), format!("--label=key={SECRET}"));
    let (markup, script) = ("--label=note=\x1b[2J", format!("print {SECRET}; forever"));
    docker.ok(&["run", "-d", "--name=web", &variable, &label, markup, "busybox", &script]);
    let host = command_line::host_of(&cell, "web");

    claim("status and describe show the cell and escape user-supplied text");
    let status = berth("status");
    assert!(status.contains("3 connected") && status.contains("1 running"), "{status}");
    let described = berth("describe container-vm web");
    assert!(described.contains(&format!("The scheduler chose {host}")), "{described}");
    assert!(described.contains("note=") && !described.contains('\x1b'), "{described}");
    let events = described.split_once("Events:").expect("events").1;
    assert!(events.contains("running") && !events.contains(" host "), "{events}");
    assert!(berth(&format!("describe host {host}")).contains("default/web"));
    assert!(run("describe host absent").stderr.contains("absent"));

    claim("only a host of a local cell can be killed");
    let unknown = run(&format!("host kill h9 --state {}", state.display()));
    assert!(unknown.stderr.contains("use one of: h1, h2, h3"), "{unknown:?}");
    let elsewhere = run(&format!("host kill h1 --state {}", state.join("log").display()));
    assert!(elsewhere.stderr.contains("only on a cell of `berth up`"), "{elsewhere:?}");

    claim("a watch shows the failover, and status shows the dead host");
    let watched = state.join("watch.out");
    let mut watch = Command::new(from_environment("BERTH_BIN"))
        .args(["get", "container-vms", "--watch", "--api", &cell.api(1)])
        .stdin(Stdio::null())
        .stdout(std::fs::File::create(&watched).expect("a file"))
        .spawn()
        .expect("BERTH_BIN names the berth binary");
    let runs = |on_first_host: bool| {
        let text = std::fs::read_to_string(&watched).map_err(|error| error.to_string())?;
        let last: Vec<_> = text.lines().last().unwrap_or_default().split_whitespace().collect();
        let is_expected = last.contains(&"running") && last.contains(&&*host) == on_first_host;
        if is_expected { Ok(()) } else { Err(text) }
    };
    wait::until(TIMEOUT, "the watch shows its first output", || runs(true));
    berth(&format!("host kill {host} --state {}", state.display()));
    wait::until(TIMEOUT, "the watch shows another host", || runs(false));
    watch.kill().and_then(|()| watch.wait()).expect("the watch ends");
    assert!(berth("status").contains("dead (incident 1)"));
    assert!(berth("describe container-vm web").contains(&format!("failed over from {host}")));

    claim("status omits the incident of a powered-off host once the host is drained");
    berth(&format!("host drain {host}"));
    assert!(!berth("status").contains("incident 1"));

    claim("the support bundle contains the incident and the logs, but no secret");
    let link = berth("ui --no-browser");
    let token = link.rsplit('-').next().expect("a token");
    let log = state.join("log").read_dir().expect("logs").flatten().map(|it| it.path());
    for file in log {
        let mut file = std::fs::File::options().append(true).open(file).expect("a log");
        std::io::Write::write_all(&mut file, format!("{link}\n").as_bytes()).expect("a line");
    }
    let folder = tempfile::tempdir().expect("a folder");
    let (archive, place) = (folder.path().join("bundle.tar.gz"), folder.path().display());
    let line = format!(
        "support-bundle {} --state {} --config-directory {place}",
        archive.display(),
        state.display()
    );
    berth(&line);
    assert!(run(&line).stderr.contains("exists"));
    let unpacked = Command::new("tar").args(["xf", "bundle.tar.gz"]).current_dir(&folder).status();
    assert!(unpacked.expect("tar").success());
    let root = folder.path().join("berth-support");
    let read = |file| std::fs::read_to_string(root.join(file)).expect("a file of the bundle");
    assert_eq!(read("missing.txt".into()), "");
    assert!(read("cell/incidents.json".into()).contains(&format!("\"{host}\"")));
    assert!(files_below(&root.join("logs")).len() >= 6);
    for file in files_below(&root) {
        let text = read(file.clone());
        for secret in [SECRET, token, "PRIVATE KEY"] {
            assert!(!text.contains(secret), "{} has {secret}", file.display());
        }
    }
}
