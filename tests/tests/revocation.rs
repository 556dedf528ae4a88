//! Tests certificate revocation on a running cell: at every listener, on open connections, and the
//! return of the affected hosts with new certificates.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use berth_tests::claims::{Claims, claim};
use berth_tests::install::{Install, berth, refused, text};
use berth_tests::wait;
use berth_wire::hello::Hello;
use berth_wire::tls::{Role, Tls, TlsFiles};

const HOST: &str = "host-00000000000000000000000000000001";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn revoked_key_is_refused_by_every_listener_and_host_can_rejoin_with_new_key() {
    let _claims = Claims::begin();
    let mut cell = Install::new(18_600);
    let node = copy(&cell.certify("node", HOST));
    let scheduler = copy(&cell.path("own-scheduler-3/scheduler-3"));
    cell.start();
    cell.start_node(1, HOST);
    await_host(&cell, "connected");
    let listeners = [
        (cell.nodes(1), Role::Scheduler, &node),
        (cell.raft(1), Role::Scheduler, &scheduler),
        (cell.streams(1), Role::Node, &scheduler),
    ];
    for (address, role, files) in listeners {
        assert!(is_accepted(&cell, address, role, files), "{address} refuses a valid certificate");
    }

    claim("a host becomes silent when its key is revoked");
    cell.admin(2, &["ca", "revoke", "--role", "node", "--id", HOST]).expect_success("ca revoke");
    await_host(&cell, "silent");
    await_refusal(&cell, listeners[0]);
    claim("the host reconnects after it rejoins into its existing certificate directory");
    cell.stop("node", HOST);
    let again = ["token", "create", "again", "--join", "node", "--host", HOST];
    let token = cell.admin(1, &again).expect_success("token create --host");
    let (address, own) = (cell.api(1).to_string(), cell.path(&format!("own-node-{HOST}")));
    let join = ["join", "--token", &token, "--address", &address, "--directory", text(&own)];
    berth(&join).expect_success("join");
    cell.start_node(1, HOST);
    await_host(&cell, "connected");

    claim("a scheduler's key can be revoked only after it has restarted with a new key");
    let revoke = ["ca", "revoke", "--role", "scheduler", "--id", "3"];
    refused(&cell.admin(1, &revoke), "restart the replica with it");
    let next = cell.certify("scheduler", "3").with_extension("pem");
    let revoke = [&revoke[..], &["--keep", text(&next)]].concat();
    refused(&cell.admin(1, &revoke), "restart the replica with it");
    cell.stop("scheduler", "3");
    cell.start_scheduler(3);
    wait::until(WAIT_TIMEOUT, "the scheduler's old key is revoked", || {
        let revoked = cell.admin(1, &revoke);
        if revoked.code == Some(0) { Ok(()) } else { Err(revoked.stderr) }
    });
    await_refusal(&cell, listeners[1]);
    await_refusal(&cell, listeners[2]);
    wait::until(WAIT_TIMEOUT, "all three replicas are running", || {
        let listed = cell.admin(3, &["replica", "list"]);
        let running = listed.stdout.lines().filter(|line| line.contains(" yes ")).count();
        if running == 3 { Ok(()) } else { Err(format!("{listed:?}")) }
    });

    claim("revocations survive a restart of all schedulers");
    for replica in ["1", "2", "3"] {
        cell.stop("scheduler", replica);
    }
    cell.start();
    await_host(&cell, "connected");
    for listener in listeners {
        await_refusal(&cell, listener);
    }
}

/// Saves a copy of a certificate and its key before they are reissued. Returns the copy's path
/// without `.pem`.
fn copy(files: &Path) -> std::path::PathBuf {
    let old = files.with_file_name("old");
    for extension in ["pem", "key"] {
        let (from, to) = (files.with_extension(extension), old.with_extension(extension));
        std::fs::copy(from, to).expect("a certificate that was issued");
    }
    old
}

fn await_host(cell: &Install, state: &str) {
    wait::until(WAIT_TIMEOUT, &format!("the host is {state}"), || {
        let listed = cell.admin(1, &["get", "hosts"]);
        let is_listed = listed.stdout.lines().any(|line| line.contains(state));
        if is_listed { Ok(()) } else { Err(format!("{listed:?}")) }
    });
}

/// Waits until a listener refuses the key. Processes learn of a revocation shortly after the
/// command returns.
fn await_refusal(cell: &Install, (address, role, files): (SocketAddr, Role, &std::path::PathBuf)) {
    wait::until(WAIT_TIMEOUT, &format!("{address} refuses the old key"), || {
        if is_accepted(cell, address, role, files) { Err("it does not".to_owned()) } else { Ok(()) }
    });
}

/// Whether a client with this certificate completes the Hello exchange.
fn is_accepted(cell: &Install, address: SocketAddr, role: Role, files: &Path) -> bool {
    let files = TlsFiles {
        ca: cell.path("pki/ca.pem"),
        certificate: files.with_extension("pem"),
        key: files.with_extension("key"),
    };
    let tls = Tls::load(&files).expect("a certificate of the cell");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let Ok((mut link, _)) = tls.connect(address, role).await else { return false };
        let build = "test".to_owned();
        let hello = Hello { protocol_min: 1, protocol_max: u16::MAX, build, features: Vec::new() };
        link.hello(&hello).await.is_ok()
    })
}
