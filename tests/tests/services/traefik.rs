//! The stack in `examples/traefik` under constant load, on a cell without a route to the outside.

use std::path::Path;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{finish_within, spawn};
use berth_tests::namespaces::{BridgedNamespaces, ran_as_root};
use berth_tests::{command_line, wait};

use super::{TIMEOUT, words};

const PORT_BASE: u16 = 19200;
const DEPLOY: &str = "docker stack deploy -c stack.yaml --resolve-image never site";
const SITES: [&str; 2] = ["shop", "admin"];

/// Without a default certificate, Traefik generates an RSA key at each reload, which takes minutes
/// under TCG.
const IMPORT: &str = r#"mkdir -p $STATE/image/lib64; cd $STATE/image
    strip -o traefik $BERTH_TRAEFIK; cp -L /lib64/ld-linux-x86-64.so.2 lib64
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out cert
    echo 'tls: {stores: {default: {defaultCertificate: {certFile: /cert, keyFile: /key}}}}' > tls.yaml
    tar c . | docker import -c 'ENTRYPOINT ["/traefik", "--providers.file.filename=/tls.yaml"]' - traefik:v3.7"#;

#[test]
fn every_request_through_traefik_reaches_its_own_service() {
    if !ran_as_root() {
        let (_claims, namespaces) = (Claims::begin(), BridgedNamespaces::create("tro", 67, 1));
        // The namespace can be removed only from outside, so a panic must not leave this thread in it.
        let run = || std::panic::catch_unwind(|| check(&Cell::up_with("trf", PORT_BASE, &[])));
        namespaces.handles()[0]
            .within(run)
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
}

fn check(cell: &Cell) {
    let ok = |script: &str| shell(cell, script).unwrap_or_else(|error| panic!("{script}: {error}"));
    let until = |script: &str| wait::until(TIMEOUT, script, || shell(cell, script));
    let berth = |line: &str| command_line::ok(cell, 1, &words(line));
    let await_tasks = |shop: u32, admin: u32| {
        for (site, count) in SITES.into_iter().zip([shop, admin]) {
            until(&format!(
                "docker service ls | grep 'site_{site} .* {count}/{count}'; \
                 [ $(docker ps -qf name=site_{site} | wc -l) = {count} ]"
            ));
        }
    };
    cell.docker(1).load(&["busybox"]);
    ok(IMPORT);
    ok("docker swarm init");

    claim("the stack is refused until an admin allows the socket");
    let allow = "endpoint set default --docker-socket true";
    assert!(shell(cell, DEPLOY).expect_err("a refusal").contains(allow));
    berth(allow);
    ok(DEPLOY);
    await_tasks(2, 2);
    for site in SITES {
        until(&request(site));
    }

    under_load(cell, "an update", || {
        ok(&format!("VERSION=2 {DEPLOY}"));
        until(
            "[ $(docker service inspect site_shop site_admin | grep -c 'update completed') = 2 ]",
        );
        await_tasks(2, 2);
        assert_eq!(ok(&request("shop")), "site_shop, version 2");
    });
    under_load(cell, "a scale-down of one service and a scale-up of the other", || {
        ok("docker service scale -d site_shop=1");
        await_tasks(1, 2);
        ok("docker service scale -d site_admin=3");
        await_tasks(1, 3);
    });
    let add_route = |name: &str| {
        let rule = format!("traefik.http.routers.{name}.rule=Host(`{name}.localhost`)");
        until(&format!("docker service update -d --label-add '{rule}' site_shop"));
        until(&request(name));
    };
    let proxy = ok("docker ps -qf name=site_proxy");
    under_load(cell, "a drain of the proxy's host, after which it finds a new route", || {
        berth(&format!("host drain {}", ok("docker service ps --format '{{.Node}}' site_proxy")));
        add_route("moved");
    });
    under_load(cell, "the loss of the leader, after which the proxy finds a new route", || {
        cell.kill_scheduler(cell.leader());
        add_route("elected");
    });
    under_load(cell, "the withdrawal of the permission", || {
        berth("endpoint set default --docker-socket false");
        until(&format!("docker logs {proxy} 2>&1 | grep -F '{allow}'"));
    });
    assert_eq!(ok("docker ps -qf name=site_proxy"), proxy);
}

fn under_load(cell: &Cell, phase: &str, change: impl FnOnce()) {
    claim(&format!("no request fails or reaches the wrong service during {phase}"));
    std::thread::scope(|scope| {
        let (running, ended) = std::sync::mpsc::channel::<()>();
        scope.spawn(move || {
            for (number, site) in SITES.iter().cycle().enumerate() {
                let page = shell(cell, &request(site));
                assert!(
                    page.as_ref().is_ok_and(|it| it.starts_with(&format!("site_{site},"))),
                    "{site}: {page:?}"
                );
                if ended.recv_timeout(Duration::from_millis(100))
                    != Err(std::sync::mpsc::RecvTimeoutError::Timeout)
                {
                    return eprintln!("{} requests", number + 1);
                }
            }
        });
        change();
        drop(running);
    });
}

fn request(site: &str) -> String {
    format!("curl -fsS --noproxy '*' --max-time 30 -H 'Host: {site}.localhost' 127.0.0.1:$PORT")
}

/// Runs a script in the example's directory.
fn shell(cell: &Cell, script: &str) -> Result<String, String> {
    let mut command = cell.docker(1).client("sh");
    command
        .args(["-ec", script])
        .env("PORT", (PORT_BASE + 80).to_string())
        .env("STATE", cell.state.path());
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/traefik"));
    let outcome = finish_within(spawn(command), script, TIMEOUT);
    if outcome.code == Some(0) { Ok(outcome.stdout.trim().to_owned()) } else { Err(outcome.stderr) }
}
