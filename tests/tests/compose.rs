//! A multi-service Compose project, run with both the standalone `docker-compose` and the `docker
//! compose` plugin.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::Docker;
use berth_tests::{command_line, shell, wait};

/// The published port of the shell in the service `door`. The Compose file reads it from `DOOR`.
const PORT: u16 = 26480;

/// A web server, a cache, a database on a volume, and a client service with a static address.
const SERVICES: &str = r#"
services:
  web:
    image: nginx
    ports: ["80"]
    depends_on: [cache]
  cache:
    image: redis
  db:
    image: postgres
    command:
      - sh
      - -c
      - |
        echo "listen_addresses = '*'" >> /etc/postgresql/15/main/postgresql.conf
        exec pg_ctlcluster --foreground 15 main start
    volumes: ["tables:/var/lib/postgresql"]
    healthcheck:
      test: ["CMD", "/usr/lib/postgresql/15/bin/pg_isready"]
      interval: 1s
      timeout: 20s
      retries: 100
  door:
    image: busybox
    command: nc -ll -p 7 -e sh
    ports: ["${DOOR}:7"]
    networks:
      default: {}
      staff: {ipv4_address: 10.77.0.9}
    depends_on:
      web: {condition: service_started}
      db: {condition: service_healthy}
networks:
  staff:
    ipam:
      config: [{subnet: 10.77.0.0/24}]
volumes:
  tables: {}
"#;

#[test]
fn compose_services_start_and_resolve_each_other() {
    let _claims = Claims::begin();
    let mut cell = Cell::up("cp", 26400);
    let docker = cell.docker(1);
    for image in ["busybox", "nginx", "redis", "postgres"] {
        docker.ok(&["load", "-i", Cell::image_archive(image).to_str().expect("a text path")]);
    }
    docker.install_plugins();
    let file = cell.state.path().join("compose.yaml");
    std::fs::write(&file, SERVICES).expect("a file of services");
    let file = file.to_str().expect("a text path");

    for program in [&["docker-compose"][..], &["docker", "compose"]] {
        let compose = |arguments: &[&str]| {
            let all_arguments = [&program[1..], &["-f", file, "-p", "shop"], arguments].concat();
            finish(docker.client(program[0]).args(all_arguments))
        };
        claim(&format!("{} starts services that depend on each other", program.join(" ")));
        compose(&["up", "-d"]);
        check_service_discovery(1);
        assert!(compose(&["logs", "cache"]).contains("Ready to accept connections"));

        claim("a scaled service's name resolves to all of its containers");
        compose(&["up", "-d", "--scale", "web=3"]);
        check_service_discovery(3);

        claim("the services are spread over more than one host");
        let names = docker.ok(&["ps", "--format", "{{.Names}}"]);
        let hosts: BTreeSet<String> =
            names.lines().map(|name| command_line::host_of(&cell, name)).collect();
        assert!(hosts.len() > 1, "{names}: {hosts:?}");

        claim("a recreated service keeps its static address");
        let before = check_static_address();
        compose(&["up", "-d", "--force-recreate", "--no-deps", "-t", "1", "door"]);
        assert_ne!(check_static_address(), before);

        claim("names resolve while all schedulers are down");
        cell.kill_up();
        cell.kill_processes(&["scheduler"]);
        check_service_discovery(3);
        cell.start();

        claim("compose down leaves no container, volume or network");
        compose(&["down", "-v", "-t", "1"]);
        assert_cleaned_up(&docker);
    }
}

/// Checks that the Compose services can be reached by name. `webs` is the expected number of
/// containers of the service `web`.
fn check_service_discovery(webs: usize) {
    let page = shell::ask(PORT, "wget -qO- http://web/");
    assert!(page.contains("nginx"), "{page}");
    assert_eq!(shell::ask(PORT, "echo PING | nc -w 10 cache 6379"), "+PONG");
    // PostgreSQL's SSLRequest message, to which a server immediately replies `S` or `N`.
    let hello = r"printf '\000\000\000\010\004\322\026\057' | nc -w 10 db 5432";
    let answer = shell::ask(PORT, hello);
    assert!(["S", "N"].contains(&answer.as_str()), "{answer}");
    // Poll, because a new container's DNS entry reaches other hosts only shortly after the
    // container starts.
    wait::until(Duration::from_secs(60), "the service name resolves to all its addresses", || {
        let found = shell::ask(PORT, "nslookup -type=a web");
        let count = found.lines().filter(|line| line.starts_with("Address: ")).count();
        assert!(count <= webs, "{found}");
        if count == webs { Ok(()) } else { Err(found) }
    });
}

/// Asserts that the service `door` has its static address, and returns its container's host name.
fn check_static_address() -> String {
    let addresses = shell::ask(PORT, "ip addr");
    assert!(addresses.contains("inet 10.77.0.9/24"), "{addresses}");
    shell::ask(PORT, "hostname")
}

fn assert_cleaned_up(docker: &Docker) {
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
    assert_eq!(docker.ok(&["volume", "ls", "-q"]), "");
    assert_eq!(docker.ok(&["network", "ls", "-q", "--filter", "type=custom"]), "");
}

/// Runs Compose with a long timeout, because a new database starts slowly under TCG.
fn finish(client: &mut Command) -> String {
    client.env("DOOR", PORT.to_string()).env("COMPOSE_HTTP_TIMEOUT", "600");
    let output = client.output().expect("`cargo xtask test` provides Compose");
    let [stdout, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
    assert!(output.status.success(), "{client:?}: {}: {stdout}{errors}", output.status);
    stdout
}
