//! Two tenants run the same Compose file across two clusters, and one tenant's database migrates
//! between the clusters under load.

use std::net::SocketAddr;
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::Docker;
use berth_tests::hosts::Host;
use berth_tests::install::{refused, text};
use berth_tests::namespaces::ran_as_root;
use berth_tests::redis::Counter;
use berth_tests::{command_line, wait};
use serde_json::Value;

const PORT_BASE: u16 = 28100;
const TIMEOUT: Duration = Duration::from_secs(60);

const SERVICES: &str = r#"
services:
  db:
    image: redis
    command: redis-server --protected-mode no --dir /data --appendonly yes --appendfsync always
    labels: {berth.cluster: east}
    mem_limit: 128m
    ports: ["6379"]
    volumes: ["data:/data"]
  client:
    image: redis
    command: sleep 3600
    labels: {berth.cluster: west}
    mem_limit: 64m
volumes:
  data: {}
"#;

struct Tenant {
    name: &'static str,
    docker: Docker,
    /// The first port of the tenant's port range.
    port: u16,
}

#[test]
fn tenants_are_isolated_and_database_migrates_between_clusters() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let shape = ["--hosts", "2", "--cluster", "east", "--cluster", "west", "--ports-at-hosts"];
    let cell = Cell::up_with("tn", PORT_BASE, &[&shape, few_starts()].concat());
    let berth = |arguments: &[&str]| command_line::ok(&cell, 1, arguments);

    claim("a new endpoint works immediately on any replica");
    let red = Tenant::create(&cell, "red", 2, PORT_BASE + 80);
    let blue = Tenant::create(&cell, "blue", 3, PORT_BASE + 90);

    claim("both tenants run one Compose file, and each resolves its own db across clusters");
    for tenant in [&red, &blue] {
        tenant.compose(&cell, &["up", "-d"]);
    }
    for tenant in [&red, &blue] {
        wait::until(TIMEOUT, "the database responds", || {
            match tenant.redis(&["set", "owner", tenant.name]) {
                answer if answer == "OK" => Ok(()),
                answer => Err(answer),
            }
        });
    }
    for tenant in [&red, &blue] {
        assert_eq!(tenant.redis(&["get", "owner"]), tenant.name);
        assert_eq!(tenant.docker.ok(&["ps", "-q"]).lines().count(), 2);
        assert_eq!(
            [tenant.cluster_of("shop-db-1"), tenant.cluster_of("shop-client-1")],
            ["east", "west"]
        );
    }
    assert_eq!(cell.docker(1).ok(&["ps", "-aq"]), "");
    let in_west = berth(&["get", "container-vms", "--cluster", "west"]);
    assert_eq!(
        (in_west.matches("shop-client-1").count(), in_west.matches("shop-db-1").count()),
        (2, 0)
    );

    claim("the published port is reachable in both clusters");
    let at = |host: &Host| {
        Counter::start(&host.name, vec![SocketAddr::new(host.address, red.port)], TIMEOUT)
    };
    let hosts = Host::all(&cell);
    let clients: Vec<Counter> = hosts.iter().map(at).collect();
    clients.iter().for_each(Counter::await_more);

    claim("the database migrates with its disks, and no connection breaks");
    let mount_point =
        || red.docker.ok(&["volume", "inspect", "-f", "{{.Mountpoint}}", "shop_data"]);
    let before = mount_point();
    berth(&["migrate", "red/shop-db-1", "--to-cluster", "west"]);
    assert_eq!(red.cluster_of("shop-db-1"), "west");
    assert_ne!(mount_point(), before);
    assert!(berth(&["explain", "red/shop-db-1"]).contains("migrated from east"));
    clients.iter().for_each(Counter::await_more);
    assert_eq!(red.redis(&["get", "owner"]), "red");
    assert!(clients.iter().all(|client| client.tally().connections == 1));

    claim("a cluster drain moves the pinned database back only with --move-pinned");
    for tenant in [&red, &blue] {
        tenant.docker.ok(&["kill", "shop-client-1"]);
    }
    refused(&command_line::run(&cell, 1, &["cluster", "drain", "west"]), "pinned");
    let drain = command_line::run(&cell, 1, &["cluster", "drain", "west", "--move-pinned"]);
    assert_eq!(drain.code, Some(0), "{drain:?}");
    assert_eq!(red.cluster_of("shop-db-1"), "east");

    claim("the drain reports the reset of its outside client, and the other connection continues");
    let warning = format!("{} has reset connections that could not move: 1 ", hosts[1].name);
    assert!(drain.stderr.contains(&warning), "{drain:?}");
    berth(&["cluster", "undrain", "west"]);
    assert_eq!(blue.docker.ok(&["start", "shop-client-1"]), "shop-client-1");
    assert_eq!(
        blue.cluster_of("shop-client-1"),
        "east",
        "the drain moved the stopped container too"
    );
    clients.iter().for_each(Counter::await_more);
    let tallies: Vec<_> = clients.into_iter().map(|client| client.tally()).collect();
    let (east, west) = (&tallies[0], &tallies[1]);
    assert_eq!((east.connections, east.answers), (1, east.count), "{east:?}");
    assert_eq!(west.connections, 2, "{west:?}");
    assert!(west.count <= west.answers + 1, "the reset loses at most one answer: {west:?}");

    claim("force-deleting an endpoint revokes its token and does not affect other tenants");
    berth(&["endpoint", "delete", "red", "--force"]);
    refused(&red.docker.run(&["ps"]), "unknown token");
    assert_eq!(blue.docker.ok(&["exec", "shop-db-1", "redis-cli", "get", "owner"]), "blue");

    claim("the deleted endpoint's volume is kept, with every acknowledged write");
    let red = Tenant::create(&cell, "red", 1, red.port);
    berth(&["volume", "adopt", "--endpoint", "red", "--store", "default"]);
    let count = format!("cat /data/appendonlydir/*.aof | grep -c '^{}'", hosts[0].name);
    let writes = red.docker.ok(&[
        "run",
        "--rm",
        "-m",
        "64m",
        "-v",
        "shop_data:/data",
        "redis",
        "sh",
        "-c",
        &count,
    ]);
    assert!(writes.parse::<u64>().unwrap() >= tallies[0].count, "{writes}: {tallies:?}");

    claim("the audit log has the exec and the denial, and a tenant reads only its own entries");
    let all = [1, 2, 3].map(|replica| cell.api(replica)).join(",");
    let audit = |more: &[&str]| -> Vec<Value> {
        let lines = berth(&[&["audit", "--api", &all, "-n", "1000", "-o", "json"], more].concat());
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    assert!(audit(&["--result", "denied"]).iter().any(|it| it["action"] == "GET /containers/json"));
    let own = audit(&["--token-file", text(&blue.docker.config.join("token"))]);
    assert!(
        own.iter().any(|it| it["action"] == "POST /exec/{id}/start" && it["token"] == "blue-admin")
    );
    assert!(own.iter().all(|entry| entry["endpoint"] == "blue"), "{own:?}");
}

impl Tenant {
    /// Creates the tenant's endpoint through the first replica, and returns a tenant whose client
    /// connects to `replica`.
    fn create(cell: &Cell, name: &'static str, replica: u16, port: u16) -> Tenant {
        let config = tempfile::tempdir_in(cell.state.path()).expect("a directory").keep();
        let ports = format!("{port}-{}", port + 9);
        let create =
            ["endpoint", "create", name, "--directory", text(&config), "--port-range", &ports];
        command_line::ok(cell, 1, &[&create[..], &["--max-containers", "4"]].concat());
        berth_tests::docker::install_plugins(&config);
        let docker = Docker { config, ..cell.docker(replica) };

        // The configuration directory is enough without `DOCKER_HOST`, because its context has the
        // address.
        let mut by_context = docker.command(&["info", "-f", "{{.Name}} {{.DriverStatus}}"]);
        let info = by_context.env_remove("DOCKER_HOST").output().expect("docker runs");
        let info = String::from_utf8(info.stdout).expect("text");
        assert!(info.starts_with(name) && info.contains("Container Quota 0 of 4"), "{info}");

        docker.ok(&["load", "-i", text(&Cell::image_archive("redis"))]);
        Tenant { name, docker, port }
    }

    fn compose(&self, cell: &Cell, arguments: &[&str]) {
        let file = cell.state.path().join("compose.yaml");
        std::fs::write(&file, SERVICES).expect("a Compose file");
        self.docker.ok(&[&["compose", "-f", text(&file), "-p", "shop"], arguments].concat());
    }

    /// The output of a command that the client container sends to the service `db`.
    fn redis(&self, command: &[&str]) -> String {
        let exec = ["exec", "shop-client-1", "redis-cli", "-h", "db"];
        let outcome = self.docker.run(&[&exec, command].concat());
        format!("{}{}", outcome.stdout, outcome.stderr).trim().to_owned()
    }

    fn cluster_of(&self, container: &str) -> String {
        self.docker.ok(&["inspect", "-f", "{{.Berth.Cluster}}", container])
    }
}
