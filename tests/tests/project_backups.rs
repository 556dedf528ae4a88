//! Follows docs/volume-backups.md: projects are backed up, and restored after the loss of the cell, a
//! datastore or a chunk.

use std::fs;
use std::path::{Path, PathBuf};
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

const WIKI: &str = r#"
services:
  web:
    image: busybox
    container_name: web
    mem_limit: 96m
    stop_signal: SIGKILL
    command: sleep 86400
    volumes: ["pages:/pages", "./data:/data", "./conf:/conf:ro"]
volumes:
  pages: {}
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
    site.check_refused("news", "compose create", "berth compose -p blog up");
    // A failed `docker compose up` leaves such a volume.
    site.docker.ok(&["volume", "create", "--label=com.docker.compose.project=news", "news_posts"]);
    site.check_refused("news", "compose up -d", "berth compose -p blog up");
}

#[test]
fn project_returns_after_the_loss_of_its_datastore_of_a_volume_and_of_a_chunk() {
    let _claims = Claims::begin();
    let home = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(home.path().join("wiki/conf")).expect("a directory");
    fs::write(home.path().join("wiki/conf/a"), "pushed\n").expect("a file");
    fs::write(home.path().join("wiki/compose.yaml"), WIKI).expect("a Compose file");
    let options = [&["--replicas", "1", "--hosts", "2"], few_starts()].concat();
    let cell = Cell::up_with("pd", 19500, &options);
    let site = Site { docker: cell.docker(1), cell, home: home.path() };
    let shell = |script| site.docker.ok(&["exec", "web", "sh", "-ec", script]);
    let check = || {
        site.ok("wiki", "compose up -d");
        assert_eq!(shell("cat /pages/a /data/a /conf/a"), "kept\nkept\npushed");
    };
    site.docker.install_plugins();
    site.docker.load(&["busybox"]);
    site.ok("", "volume-store set default --endpoint default --datastore h2-local");
    site.ok("wiki", "compose up -d");
    shell("echo kept | tee /pages/a /data/a; head -c 12000000 /dev/urandom >/pages/large");
    site.ok("", "volume backup project:wiki --to backups");

    claim("a datastore that a host reaches is not recovered");
    let recover = "datastore recover h2-local --to shared --from backups --yes";
    site.check_refused("", recover, "it is not lost");

    claim("two commands bring the project back after the loss of its datastore");
    site.ok("", &format!("host kill h2 --state {}", site.cell.state.path().display()));
    wait::until(TIMEOUT, "h2 is dead", || {
        let host = command_line::json(&site.cell, 1, &["get", "host", "h2"]);
        if host["condition"] == "dead" { Ok(()) } else { Err(host.to_string()) }
    });
    site.ok("", recover);
    check();

    claim("a volume that was removed by mistake returns, although a later backup lacks it");
    site.ok("", "volume backup project:wiki --to backups");
    site.ok("wiki", "compose down -v");
    site.ok("", "volume backup project:wiki --to backups");
    let restored = site.berth("", "volume restore project:wiki --from backups");
    assert!(restored.code == Some(0) && restored.stderr.contains("restored too"), "{restored:?}");
    check();

    claim("a missing chunk is named");
    site.ok("", "volume backup project:wiki --to backups");
    site.ok("wiki", "compose down");
    let mut chunks = files_below(site.cell.state.path());
    chunks.retain(|it| it.parent().is_some_and(|it| it.ends_with("wiki_pages/chunks")));
    let length = |it: &&PathBuf| fs::metadata(it).expect("a chunk").len();
    let lost = chunks.iter().max_by_key(length).expect("a chunk of random data");
    fs::remove_file(lost).expect("a file");
    let (restore, digest) =
        ("volume restore wiki_pages --from backups", lost.file_name().expect("a name"));
    site.check_refused("", restore, &digest.to_string_lossy());
    assert!(site.ok("", "status").contains("is damaged"));

    claim("no container starts on a half restored project, unless the user accepts it");
    site.check_refused("", "volume restore project:wiki --from backups", "1 of 2 jobs failed");
    site.check_refused("wiki", "compose up -d", "different times");
    assert!(site.ok("", "status").contains("different times"));
    site.ok("", "volume cancel wiki_pages");
    check();
    site.ok("wiki", "compose down");

    claim("--partial restores the rest");
    assert!(site.ok("", &format!("{restore} --partial")).contains("are zeros"));

    claim("--partial replaces no disk with nothing but zeros");
    chunks.iter().filter(|it| *it != lost).for_each(|it| fs::remove_file(it).expect("a file"));
    site.check_refused("", &format!("{restore} --partial"), "is damaged");
    check();

    claim("the snapshot of a directory does not revert other pushed files");
    site.ok("wiki", "compose down");
    fs::create_dir(site.home.join("notes")).expect("a directory");
    fs::write(site.home.join("notes/a"), "pushed").expect("a file");
    site.ok("", "files push notes");
    let mount = format!("--volume={}/notes:/notes", site.home.display());
    site.docker.ok(&["run", "--rm", "-m", "96m", &mount, "busybox", "touch", "/notes/b"]);
    site.ok("", "volume snapshot ./notes early");
    site.check_refused("", "volume restore ./notes --snapshot early", "/wiki/conf");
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
        let has_advice = outcome.stderr.contains(advice) || outcome.stdout.contains(advice);
        assert!(outcome.code != Some(0) && has_advice, "{outcome:?}");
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
