//! A rolling upgrade of a cell while clients write. No acknowledged write may be lost, and no write
//! outage may be longer than after a leader's death.
//!
//! The cell starts with the previous release, which `xtask/src/release.rs` builds.

use std::net::TcpStream;
use std::time::Duration;

use berth_client::view::{CellView, HostView};
use berth_model::FeatureLevel;
use berth_tests::cell::{Cell, fetch};
use berth_tests::claims::{Claims, claim};
use berth_tests::install::refused;
use berth_tests::load::{Caller, Load};
use berth_tests::machines::{Machines, NAS, join_commands};
use berth_tests::namespaces::ran_as_root;
use berth_tests::schedulers::{HOST, NODE_METRICS, READY_TIMEOUT, REPLICAS, Schedulers};
use berth_tests::{from_environment, shell, wait};

const CLIENTS: usize = 2;
/// Number of client writes that must be accepted between two steps of the upgrade.
const WRITES_PER_STEP: usize = 20;
/// A write outage up to this length is always tolerated during the upgrade, because the test
/// machine may be busy. A longer outage must not exceed the outage after the leader's death. Hosts
/// are not yet marked unresponsive after this time.
const PAUSE_TOLERATED: Duration = Duration::from_secs(5);

/// Succeeds if all three schedulers and hosts are up.
const IS_WHOLE: &str =
    r"status=$(berth status || true); echo $status; [[ $status =~ 3\ of\ 3\ up.*3\ connected ]]";

fn cell(caller: &Caller) -> Result<CellView, String> {
    match caller.request(|api| async move { api.cell().await }) {
        Some(Ok(cell)) => Ok(cell),
        other => Err(format!("{other:?}")),
    }
}

fn connected_host(caller: &Caller) -> Result<HostView, String> {
    match caller.request(|api| async move { api.host(HOST).await }) {
        Some(Ok(host)) if host.state == "connected" => Ok(host),
        other => Err(format!("{other:?}")),
    }
}

/// Waits until all replicas agree on a leader and more writes are accepted. Returns the leader's
/// index.
fn settle(load: &Load, caller: &mut Caller) -> usize {
    let leader = wait::until(READY_TIMEOUT, "all replicas agree on a leader", || caller.leader());
    let goal = load.accepted() + WRITES_PER_STEP;
    wait::until(READY_TIMEOUT, "more writes are accepted", || match load.accepted() {
        accepted if accepted >= goal => Ok(()),
        accepted => Err(format!("{accepted} of {goal}")),
    });
    leader
}

#[test]
fn rolling_upgrade_under_load_loses_no_acknowledged_write() {
    if ran_as_root() {
        return;
    }
    let (old, new) = (from_environment("BERTH_PREVIOUS"), from_environment("BERTH_BIN"));
    let mut schedulers = Schedulers::start_with(&old, "berth-ro", 8);
    schedulers.start_node(&old);
    let load = Load::start(&schedulers, CLIENTS);
    let mut caller = Caller::new(schedulers.namespace_handles(), 0);
    let leader = settle(&load, &mut caller);
    let host = wait::until(READY_TIMEOUT, "the host is connected", || connected_host(&caller));
    let level = wait::until(READY_TIMEOUT, "the cell responds", || cell(&caller)).feature_level;

    let before = load.now();
    schedulers.kill(leader);
    wait::until(READY_TIMEOUT, "the remaining replicas accept writes", || {
        load.accepted_after(before)
    });
    let failover_pause = load.longest_pause(before);
    schedulers.restart_with(&old, leader);

    // Upgrade the leader last, as an operator would.
    let leader = settle(&load, &mut caller);
    let started = load.now();
    for step in 1..=REPLICAS {
        let at = (leader + step) % REPLICAS;
        let found = wait::until(READY_TIMEOUT, "the cell responds", || cell(&caller)).feature_level;
        assert_eq!(found, level, "the level must not rise while a replica runs the old release");
        schedulers.stop(at);
        schedulers.restart_with(&new, at);
        settle(&load, &mut caller);
    }
    let longest = load.longest_pause(started);
    eprintln!("longest pause: {longest:?}; after a leader's death: {failover_pause:?}");
    assert!(
        longest <= failover_pause.max(PAUSE_TOLERATED),
        "longest pause {longest:?}; pause after a leader failure {failover_pause:?}"
    );

    let newest = FeatureLevel::NEWEST.0;
    wait::until(READY_TIMEOUT, "the cell reaches the new release's feature level", || match cell(
        &caller,
    )? {
        cell if cell.feature_level == newest => Ok(()),
        cell => Err(format!("{} of {newest}", cell.feature_level)),
    });
    // Check that a scheduler of the previous release refuses to start in the upgraded cell. This
    // applies only if the current build has raised the cell's feature level.
    if newest > level {
        schedulers.stop(0);
        schedulers.restart_with(&old, 0);
        let log = schedulers.await_failure(0);
        // The old scheduler exits when it reads either the Raft entry that raises the feature level
        // or a snapshot written by the new release.
        let refused = log.contains(&format!("the cell is at feature level {newest}"))
            || log.contains("run the release that wrote it or a newer one");
        assert!(refused, "{log}");
        schedulers.restart_with(&new, 0);
        settle(&load, &mut caller);
    }

    let after = wait::until(READY_TIMEOUT, "the old node is connected", || connected_host(&caller));
    assert_eq!(after.state_since_ms, host.state_since_ms, "the host was never marked unresponsive");
    schedulers.start_node(&new);
    let namespace = &schedulers.namespace_handles()[0];
    wait::until(READY_TIMEOUT, "the new node is registered", || {
        let metrics = namespace.within(|| fetch(NODE_METRICS))?;
        let registered = metrics.contains("berth_node_session_state{state=\"registered\"} 1");
        registered.then_some(()).ok_or(metrics)
    });
    let history = load.stop(&schedulers);
    if let Err(fault) = history.check() {
        panic!("{fault}");
    }
}

#[test]
fn cell_installed_by_previous_release_outlives_its_first_machine_after_ca_share() {
    if ran_as_root() {
        return;
    }
    let (old, new) = (from_environment("BERTH_PREVIOUS"), from_environment("BERTH_BIN"));
    let cell = Machines::create("iu", 65, 3);
    for n in 1..=3 {
        cell.mount_nas(n);
        cell.ok(n, &format!("mount --bind {old} {new}"));
    }
    let shared = format!("--datastore shared={NAS}");
    let printed = cell.ok(1, &format!("berth init --set hypervisor=simulated {shared}"));
    let joins = join_commands(&printed);
    for n in [2, 3] {
        cell.ok(n, &format!("{} {shared}; {}", joins[0], joins[n - 1]));
    }
    cell.ok(1, &format!("docker -c berth load -i {}", Cell::image_archive("busybox").display()));
    cell.ok(1, "docker -c berth run -d --pull=never --name web --restart always busybox forever");
    cell.ok(1, "berth context create --user bob --file $COMMON/bob.tar");
    cell.ok(3, "docker context import bob $COMMON/bob.tar");

    for n in [3, 2, 1] {
        cell.ok(n, &format!("umount --lazy {new}"));
        cell.ok(n, "systemctl restart berth-{scheduler,keeper,switch,node}.service");
        cell.until(1, IS_WHOLE);
    }
    cell.until(1, "berth get risks | grep ca-key");
    cell.ok(1, "berth ca share --dns-name berth.example");
    cell.until(1, "risks=$(berth get risks); [[ $risks != *ca-key* ]]");
    cell.until(1, "berth status");
    cell.ok(3, "docker -c bob ps | grep web");
    refused(&cell.run(1, "berth user remove bob"), "berth ca revoke");

    cell.cut_power(1);
    cell.until(2, "berth status | grep 'h1 .*dead'");
    cell.ok(2, "echo 10.84.65.3 berth.example > /etc/hosts; berth context create --admin");
    cell.until(2, "docker -c berth ps | grep ' Up .*web'");
    let joins = join_commands(&cell.ok(2, "berth init"));
    cell.erase(1);
    cell.boot(1);
    cell.mount_nas(1);
    cell.ok(1, &format!("{}; {} {shared}", joins[1], joins[2]));
    cell.until(1, IS_WHOLE);
}

/// The published ports of a service and of a container. Each serves a shell, and has a volume at /data.
const PORTS: [u16; 2] = [8001, 8002];

/// Runs a script in the container behind a published port of machine `n`.
fn ask(cell: &Machines, n: usize, port: u16, script: &str) -> String {
    let (namespace, address) = (&cell.network.handles()[n - 1], cell.network.address(n - 1));
    shell::ask_over(|| namespace.within(|| TcpStream::connect((address, port))), script)
}

/// Installs the previous release with real guests, and starts the workloads of [`PORTS`].
fn previous_cell_with_workloads() -> Machines {
    let (old, new) = (from_environment("BERTH_PREVIOUS"), from_environment("BERTH_BIN"));
    let (cell, assets) = (Machines::create("iv", 67, 3), from_environment("BERTH_PREVIOUS_ASSETS"));
    for n in 1..=3 {
        cell.mount_nas(n);
        cell.ok(n, &format!("mount --bind {old} {new}; ln -s {assets} /var/lib/assets"));
    }
    let host = format!(
        "--datastore shared={NAS} --set hypervisor=qemu --set accelerator=tcg --set clones.enabled=false \
         --set assets_directory=/var/lib/assets --set allow_unconfined=true"
    );
    let joins = join_commands(&cell.ok(1, &format!("berth init {host}")));
    for n in [2, 3] {
        cell.ok(n, &format!("{} {host}; {}", joins[0], joins[n - 1]));
    }
    let docker = |line: &str| cell.ok(1, &format!("docker -c berth {line}"));
    docker(&format!("load -i {}", Cell::image_archive("busybox").display()));
    docker("swarm init");
    docker("secret create token - <<< abc");
    let shell = format!("busybox {}", shell::COMMAND.join(" "));
    let [first, second] = PORTS.map(|it| format!("-p {it}:{}", shell::PORT));
    docker(&format!(
        "service create -d --name store {first} --mount src=store,dst=/data --secret token \
         --no-resolve-image --stop-grace-period 1s --update-monitor 1s {shell}"
    ));
    docker(&format!("run -d --pull=never --name db --restart always {second} -v db:/data {shell}"));
    cell
}

fn host_of(cell: &Machines, name: &str) -> usize {
    let vm = cell.ok(1, &format!("berth get container-vm {name} -o json"));
    let vm: serde_json::Value = serde_json::from_str(&vm).expect("JSON");
    (1..=3).find(|n| vm["host"] == format!("h{n}")).expect("a host")
}

/// Requires that machine 1 has the previous release, and that the others are upgraded.
fn check_new_guest_migrates_to_old_host_and_back(cell: &Machines) {
    let docker = |line: &str| cell.ok(1, &format!("docker -c berth {line}"));
    docker("run -d --pull=never --init --name new busybox sleep 3600");
    if host_of(cell, "new") == 1 {
        cell.ok(1, "berth migrate new --cold --to h3");
        // The previous release's command returns before the container has started again.
        cell.until(1, "docker -c berth exec new true");
    }
    let facts = "exec new cat /sys/devices/system/cpu/possible /proc/sys/kernel/random/boot_id";
    let before = docker(facts);
    assert_eq!(before.lines().next(), Some("0"), "the guest has one CPU");
    for n in [1, 2] {
        cell.ok(1, &format!("berth migrate new --to h{n}"));
        assert_eq!((host_of(cell, "new"), &docker(facts)), (n, &before));
    }
    docker("rm -f new");
}

#[test]
fn services_and_volumes_of_previous_release_keep_running_through_a_rolling_upgrade() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let cell = previous_cell_with_workloads();
    let boots = || PORTS.map(|it| ask(&cell, 1, it, "cat /proc/sys/kernel/random/boot_id"));
    let mut written = Vec::new();
    let mut write_through_every_host = |step: &str| {
        for n in (1..=3).filter(|n| cell.is_on(*n)) {
            let name = format!("{:02}-{step}-{n}", written.len());
            written.push(name.clone());
            for port in PORTS {
                let script = format!("echo {name} > /data/{name}; sync; cat /data/[0-9]*");
                assert_eq!(ask(&cell, n, port, &script), written.join("\n"), "port {port}");
            }
        }
    };
    write_through_every_host("old");
    let before = boots();

    claim("the guests run on, and every host serves them, while the machines are upgraded in turn");
    let (new, assets) = (from_environment("BERTH_BIN"), from_environment("BERTH_ASSETS"));
    for n in [3, 2, 1] {
        cell.ok(n, &format!("umount --lazy {new}; ln -sfT {assets} /var/lib/assets"));
        cell.ok(n, "systemctl restart berth-{scheduler,keeper,switch,node}.service");
        cell.until(1, IS_WHOLE);
        write_through_every_host("mixed");
        if n == 2 {
            check_new_guest_migrates_to_old_host_and_back(&cell);
        }
    }
    cell.until(
        1,
        &format!("berth cell show -o json | grep 'feature_level.: {}'", FeatureLevel::NEWEST.0),
    );
    cell.ok(1, "berth ca share");
    for n in 1..=3 {
        cell.until(n, "berth status");
    }

    claim("a guest of the previous release migrates live, and its volume has a snapshot taken");
    cell.ok(1, "berth migrate db; berth volume snapshot db");
    write_through_every_host("moved");
    assert_eq!(boots(), before);

    claim("a prune spares the service's volume, and a new task gets it and the secret");
    cell.ok(1, "docker -c berth service scale store=0; docker -c berth volume prune -af");
    cell.ok(1, "docker -c berth service update -d --replicas 1 --env-add RELEASE=new store");
    assert_eq!(ask(&cell, 1, PORTS[0], "echo $RELEASE $(cat /run/secrets/token)"), "new abc");
    write_through_every_host("updated");

    claim("the container fails over with its volume");
    let lost = host_of(&cell, "db");
    cell.cut_power(lost);
    write_through_every_host("failed-over");

    claim("a host whose scheduler the cell now needs is not cleared for a reboot");
    let n = lost % 3 + 1;
    refused(
        &cell.run(n, &format!("berth host reboot h{n}")),
        "is empty, but the cell has no leader",
    );
    assert!(!cell.ok(n, &format!("berth host status h{n}")).contains("can be powered off"));
}
