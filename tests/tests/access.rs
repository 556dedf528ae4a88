//! Access control in a cell set up as in docs/certificates.md: its own CA, three schedulers that
//! serve TLS, and no access without credentials.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use berth_tests::claims::{Claims, claim};
use berth_tests::install::{Install, REPLICAS, berth, refused, text};
use berth_tests::wait;

#[test]
fn remote_access_needs_credentials_and_revoked_credentials_are_refused() {
    let _claims = Claims::begin();
    let mut cell = Install::new(18_400);

    claim("a non-loopback listener without TLS is refused before anything starts");
    let config = cell.path("1.toml");
    let exposed = ["--set", "api.listen=0.0.0.0:18401", "--set", "api.tls=false"];
    let outcome = berth(&[&["scheduler", "--config", text(&config)], &exposed[..]].concat());
    refused(&outcome, "loopback only");
    assert!(!cell.path("data-1").exists(), "the refused scheduler created its data directory");
    cell.start();

    claim("a client certificate issued by the CA can create the first token");
    let viewer_token = wait::until(Duration::from_secs(60), "the first token is created", || {
        let created = cell.admin(1, &["token", "create", "eyes", "--role", "viewer"]);
        if created.code == Some(0) {
            Ok(created.stdout.trim().to_owned())
        } else {
            Err(created.stderr)
        }
    });
    let file = cell.path("eyes");
    let private = File::options().write(true).create_new(true).mode(0o600).open(&file);
    private
        .and_then(|mut file| file.write_all(viewer_token.as_bytes()))
        .expect("a file for the token");

    for replica in REPLICAS {
        claim(&format!("replica {replica} gives a viewer read-only access"));
        cell.viewer(replica, &file, &["get", "clusters"]).expect_success("get clusters");
        refused(&cell.viewer(replica, &file, &["cluster", "create", "x"]), "an admin of the cell");
        refused(&cell.ask(replica, &["get", "clusters"]), "authentication required");
    }
    claim("a token revoked at one replica is immediately rejected by all replicas");
    cell.admin(2, &["token", "revoke", "eyes"]).expect_success("token revoke");
    for replica in REPLICAS {
        refused(&cell.viewer(replica, &file, &["get", "clusters"]), "unknown token");
    }

    claim("a revoked certificate is rejected, and a reissued certificate is accepted");
    let bob = cell.issue("bob", "first");
    for replica in REPLICAS {
        cell.certified(replica, &bob, &["get", "clusters"]).expect_success("get clusters");
    }
    let revoke = |role, id| cell.admin(3, &["ca", "revoke", "--role", role, "--id", id]);
    revoke("client", "bob").expect_success("ca revoke");
    for replica in REPLICAS {
        let outcome = cell.certified(replica, &bob, &["get", "clusters"]);
        assert_ne!(outcome.code, Some(0), "{outcome:?}");
    }
    let next = cell.issue("bob", "next");
    cell.certified(1, &next, &["get", "clusters"]).expect_success("get clusters");
    assert!(cell.admin(1, &["ca", "revoked"]).expect_success("ca revoked").contains("client bob"));
    refused(&revoke("scheduler", "1"), "restart the replica with it");

    claim("a join token works only once");
    let created = cell.admin(3, &["token", "create", "rack-1", "--join", "node"]);
    let token = created.expect_success("token create --join");
    let address = cell.api(1).to_string();
    let join = |token: &str, directory: &str| {
        let directory = cell.path(directory);
        berth(&["join", "--token", token, "--address", &address, "--directory", text(&directory)])
    };
    let joined = join(&token, "machine").expect_success("join");
    assert!(cell.path("machine/ca.pem").exists());
    refused(&join(&token, "other"), "unknown token");
    claim("a host rejoins with the same id, and an unusable directory does not use up the token");
    let (_, host) = joined.split_once("/node/").expect("the node's identity in the output");
    let (host, _) = host.split_once(';').expect("a semicolon after the host id");
    let again = ["token", "create", "again", "--join", "node", "--host", host];
    let again = cell.admin(1, &again).expect_success("token create --host");
    refused(&join(&again, "eyes"), "cannot create");
    assert!(join(&again, "machine").expect_success("join again").contains(host));
    let digits = format!("BERTH-1-{}{}", "0".repeat(64), &token[72..]);
    let wrong_token_arguments =
        ["join", "--token", &digits, "--address", &address, "--directory", "/nowhere"];
    refused(&berth(&wrong_token_arguments), "does not match the token");

    claim("no log contains a secret");
    for secret in [&viewer_token, &token] {
        let digits = secret.rsplit('-').next().expect("a secret");
        for replica in REPLICAS {
            let log = fs::read(cell.log(replica)).expect("a log");
            let log = String::from_utf8_lossy(&log);
            assert!(log.contains("TRACE"), "replica {replica} does not log at TRACE level");
            assert!(!log.contains(digits), "the log of replica {replica} contains a secret");
        }
    }
}
