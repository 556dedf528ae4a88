//! Follows docs/volume-backups.md: projects are backed up to S3, the cell is lost, and a new cell
//! restores them.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts, files_below};
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, Outcome, finish_within, spawn};
use berth_tests::{command_line, database, from_environment, wait};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(600);
/// The first of SeaweedFS's eight ports.
const S3_PORT: u16 = 19380;

/// The tables are in `./data` and their write-ahead log in a volume, so the database recovers only
/// from backups of one instant.
const SHOP: &str = r#"
name: shop
services:
  db:
    image: postgres
    container_name: db
    volumes: ["./data:/data", "wal:/wal"]
    command:
      - sh
      - -ec
      - |
        if [ ! -e /data/main ]; then
          cp -a /var/lib/postgresql/15/main /data; mv /data/main/pg_wal /wal; ln -s /wal/pg_wal /data/main
        fi
        rm -f /data/main/postmaster.pid; install -d -o postgres /run/postgresql
        exec setpriv --reuid postgres --regid postgres --init-groups /usr/lib/postgresql/15/bin/postgres \
          -c config_file=/etc/postgresql/15/main/postgresql.conf -c data_directory=/data/main
volumes:
  wal: {labels: {tier: gold}}
"#;

const BLOG: &str = r#"
services:
  web: {image: busybox, mem_limit: 96m, stop_signal: SIGKILL, command: sleep 86400, volumes: ["posts:/posts"]}
volumes:
  posts: {}
"#;

struct Site<'a> {
    cell: Cell,
    docker: Docker,
    home: &'a Path,
}

#[test]
fn new_cell_restores_each_project_from_s3_with_one_command() {
    let _claims = Claims::begin();
    let home = tempfile::tempdir().expect("a directory");
    let (home, _s3) = (home.path(), SeaweedFs::start(home.path()));
    for (directory, file) in [("shop", SHOP), ("clone", SHOP), ("blog", BLOG)] {
        fs::create_dir(home.join(directory)).expect("a directory");
        fs::write(home.join(directory).join("compose.yaml"), file).expect("a Compose file");
    }
    let rows = Site::up("pb", 19300, home).back_up();

    claim("a new cell restores a database into another checkout, with every row");
    let site = Site::up("pc", 19400, home);
    site.ok("clone", "volume restore project:shop --from vault --into .");
    site.ok("clone", "compose up -d");
    let restored = database::transactions(&site.docker, "db");
    assert!(restored >= rows, "{restored} of {rows} rows");
    database::check_transactions(&site.docker, "db");
    assert_eq!(site.docker.ok(&["volume", "ls", "-q", "-f", "label=tier=gold"]), "shop_wal");

    claim("a renamed checkout stops with the command that brings its data along");
    site.ok("clone", "compose down");
    fs::rename(home.join("clone"), home.join("store")).expect("a rename");
    let moving = format!("files mv {0}/clone {0}/store", home.display());
    site.check_refused("store", "compose up -d", &moving);
    site.ok("store", &moving);
    site.ok("store", "compose up -d");
    assert_eq!(database::transactions(&site.docker, "db"), restored);
    site.ok("store", "compose down");

    claim("a restored project runs in its pod again, and takes its data out of it");
    site.ok("blog", "volume restore project:blog --from vault");
    for (flag, container) in [("", "blog-pod"), ("--leave-pod ", "blog-web-1")] {
        site.ok("blog", &format!("compose {flag}up -d"));
        assert_eq!(site.docker.ok(&["ps", "--format", "{{.Names}}"]), container);
        assert_eq!(site.ok("blog", "compose exec -T web ls /posts"), "first");
        site.ok("blog", "compose down");
    }

    claim("a project that is named after its renamed directory does not start with empty volumes");
    fs::rename(home.join("blog"), home.join("news")).expect("a rename");
    site.check_refused("news", "compose up -d", "berth compose -p blog up");
}

impl<'a> Site<'a> {
    /// Starts a cell whose nodes have the encrypted backup store `vault`. In namespaces, they could not reach it.
    fn up(name: &str, port_base: u16, home: &'a Path) -> Site<'a> {
        let cell = Cell::up_with(
            name,
            port_base,
            &[&["--replicas", "1", "--hosts", "2", "--isolation", "processes"], few_starts()]
                .concat(),
        );
        let (site, key) = (Site { docker: cell.docker(1), cell, home }, home.join("vault.keys"));
        if !key.exists() {
            site.ok("", "secret-key new --file vault.keys");
        }
        let store = format!(
            "\n[[backup_stores]]\nname = 'vault'\nurl = 's3://backups/cell'\nkey_file = {key:?}\n\
             options = {{ endpoint = 'http://127.0.0.1:{S3_PORT}', region = 'us-east-1', access_key_id = 'id', secret_access_key = 'key' }}\n"
        );
        for file in files_below(&site.cell.state.path().join("config")) {
            if let Ok(text) = fs::read_to_string(&file)
                && text.contains("backup_stores")
            {
                fs::write(file, text + &store).expect("a node's configuration");
            }
        }
        site.cell.kill_processes(&["node"]);
        wait::until(TIMEOUT, "both nodes have the store", || {
            let hosts = command_line::json(&site.cell, 1, &["get", "hosts"]).to_string();
            if hosts.matches("vault").count() >= 2 { Ok(()) } else { Err(hosts) }
        });
        // With only an unreachable registry, nothing is pulled from a public one.
        site.ok("", "endpoint set default --privileged true --registry 127.0.0.1:9");
        site.docker.install_plugins();
        site.docker.load(&["busybox", "postgres", "dockerd"]);
        site.docker.ok(&["tag", "dockerd", "docker:29-dind"]);
        site
    }

    /// Returns the number of rows that were committed before the backup. The cell ends here.
    fn back_up(self) -> u64 {
        claim("one schedule backs up a directory, a volume and a pod");
        self.ok("shop", "compose up -d");
        self.ok("blog", "compose --pod up -d");
        self.ok("blog", "compose exec -T web touch /posts/first");
        database::query(&self.docker, "db", "select 1");
        database::create_tables(&self.docker, "db");
        database::put_under_load(&self.docker, "db");
        database::await_transactions(&self.docker, "db", 50);
        let rows = database::transactions(&self.docker, "db");
        self.ok(
            "",
            "volume schedule set nightly project:shop project:blog --every 1d --keep 7 --to vault",
        );
        wait::until(TIMEOUT, "all disks have backups", || {
            let listed = self.ok("", "volume backups --from vault");
            let has =
                |name| listed.lines().any(|it| it.contains(name) && it.ends_with("encrypted"));
            if ["/shop/data", "shop_wal", "blog-pod-data", "/blog "].into_iter().all(has) {
                Ok(())
            } else {
                Err(listed + &self.ok("", "get volumes"))
            }
        });
        rows
    }

    fn berth(&self, directory: &str, line: &str) -> Outcome {
        let mut command = self.docker.client(&from_environment("BERTH_BIN"));
        command
            .current_dir(self.home.join(directory))
            .env("BERTH_API", self.cell.api(1))
            .args(line.split(' '));
        finish_within(spawn(command), line, TIMEOUT)
    }

    fn ok(&self, directory: &str, line: &str) -> String {
        let outcome = self.berth(directory, line);
        assert!(!outcome.stderr.contains("different instants"), "{outcome:?}");
        outcome.expect_success(line)
    }

    fn check_refused(&self, directory: &str, line: &str, advice: &str) {
        let outcome = self.berth(directory, line);
        assert!(outcome.code != Some(0) && outcome.stderr.contains(advice), "{outcome:?}");
    }
}

/// An S3 server on loopback with the bucket `backups`.
struct SeaweedFs(Child);

impl SeaweedFs {
    fn start(directory: &Path) -> SeaweedFs {
        let user = json!({"name": "test", "credentials": [{"accessKey": "id", "secretKey": "key"}], "actions": ["Admin"]});
        fs::write(directory.join("s3.json"), json!({"identities": [user]}).to_string())
            .expect("a file");
        let mut command = Command::new(from_environment("SEAWEEDFS"));
        command
            .args(include_str!("../suites/seaweedfs-arguments.txt").split_whitespace())
            .current_dir(directory)
            .env_clear();
        for (server, port) in ["s3", "master", "volume", "filer"].into_iter().zip(S3_PORT..) {
            command.args([
                format!("-{server}.port={port}"),
                format!("-{server}.port.grpc={}", port + 4),
            ]);
        }
        let server = SeaweedFs(command.stderr(Stdio::null()).spawn().expect("SeaweedFS starts"));
        wait::until(Duration::from_secs(120), "the bucket is created", || {
            let signed = "-fsS --noproxy * -m 10 -X PUT -u id:key --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD";
            let output = Command::new("curl")
                .args(signed.split(' '))
                .arg(format!("http://127.0.0.1:{S3_PORT}/backups"))
                .output();
            if output.as_ref().is_ok_and(|it| it.status.success()) {
                Ok(())
            } else {
                Err(format!("{output:?}"))
            }
        });
        server
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}
