//! Compose projects that need a local file system or one kernel: file disks and pods.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_tests::cell::{Cell, fetch, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::docker::{Docker, Outcome, finish_within, spawn};
use berth_tests::{from_environment, wait};

const TIMEOUT: Duration = Duration::from_secs(600);
const PORT: u16 = 18680;
const LOOPBACK_PORT: u16 = 18681;

const DATA: &str = r#"
x-box: &box {image: busybox, mem_limit: 128m, stop_signal: SIGKILL, command: sleep 86400}
services:
  db: {<<: *box, volumes: ["./data:/data"]}
  tool: {<<: *box, profiles: [tool], volumes: ["named:/named"]}
volumes:
  named: {driver: local, driver_opts: {type: none, o: bind, device: ./seed}}
"#;

/// Takes a lock in the data directory, or says that it is held. With an argument, it keeps the lock.
const LOCKER: &str = r#"
import fcntl, signal, sys
file = open("/app/data/.gitkeep", "a")
try:
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    sys.exit(print("held"))
print("locked", flush=True)
sys.argv[1:] and signal.pause()
"#;

/// Extends the example with a service that has an image of the endpoint, the Docker socket and a volume.
const OVERRIDE: &str = r#"
services:
  worker:
    image: worker
    init: true
    mem_limit: 128m
    command: sleep 86400
    volumes: ["work:/work", "/var/run/docker.sock:/var/run/docker.sock", "./note:/note:ro"]
  log:
    ports: ["127.0.0.1:${LOOPBACK_PORT}:80"]
volumes:
  work: {}
"#;

struct Project {
    cell: Cell,
    docker: Docker,
    directory: PathBuf,
    _parent: tempfile::TempDir,
}

#[test]
fn data_directory_is_a_local_file_system() {
    let _claims = Claims::begin();
    let project =
        Project::up("shop", Cell::up_with("cd", 18800, &["--replicas", "1", "--hosts", "2"]));
    project.check_file_disk();
    project.check_second_user();
    project.check_run_flag_and_bound_volume();
    project.check_reset();
}

#[test]
fn project_in_a_pod_shares_one_kernel() {
    let _claims = Claims::begin();
    let options = [&["--replicas", "1", "--hosts", "3"], few_starts()].concat();
    let project = Project::up("one-kernel", Cell::up_with("cq", 18600, &options));
    project.check_pod_start();
    project.check_one_kernel();
    project.check_pod_mobility();
    project.check_pod_removal();
}

impl Project {
    fn up(name: &str, cell: Cell) -> Project {
        let (docker, parent) = (cell.docker(1), tempfile::tempdir().expect("a directory"));
        docker.install_plugins();
        docker.load(&["busybox"]);
        // Allow only an unreachable registry, so that nothing is pulled from a public registry.
        command_line::ok(&cell, 1, &["endpoint", "set", "default", "--registry", "127.0.0.1:9"]);
        Project { cell, docker, directory: parent.path().join(name), _parent: parent }
    }

    fn write(&self, name: &str, text: &str) {
        let file = self.directory.join(name);
        std::fs::create_dir_all(file.parent().expect("a parent")).expect("a directory");
        std::fs::write(file, text).expect("a project's file");
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.directory.join(name)).expect("a project's file")
    }

    fn berth(&self, line: &str) -> Outcome {
        self.docker.run_in(&self.directory, &from_environment("BERTH_BIN"), line)
    }

    fn ok(&self, line: &str) -> String {
        self.berth(line).expect_success(line)
    }

    /// Runs a shell script in a service's container.
    fn exec(&self, service: &str, script: &str) -> String {
        let mut command = self.docker.client(&from_environment("BERTH_BIN"));
        command
            .current_dir(&self.directory)
            .args(["compose", "exec", "-T", service, "sh", "-ec", script]);
        finish_within(spawn(command), script, TIMEOUT).expect_success(script)
    }

    fn file_disks(&self) -> usize {
        self.docker.ok(&["volume", "ls", "-q", "-f", "name=berth-files-"]).lines().count()
    }

    fn check_file_disk(&self) {
        claim(
            "an empty directory is a local file system in its only container, without a file server",
        );
        self.write("compose.yaml", DATA);
        self.write("data/.gitkeep", "");
        self.ok("compose up -d");
        let script =
            "cd /data; mkdir job; exec 3>job/log; rm -r job; echo first >row; stat -fc %T .; ls -A";
        assert_eq!(self.exec("db", script), "ext2/ext3\n.gitkeep\nrow");
        let vms = command_line::ok(&self.cell, 1, &["get", "container-vms"]);
        assert!(!vms.contains("file-server"), "{vms}");

        claim("a push and a pull of the parent directory include the file disk");
        self.write("data/added", "in the disk");
        self.write("beside", "beside the disk");
        self.ok("files push .");
        assert_eq!(self.exec("db", "cat /data/added"), "in the disk");
        self.ok("files pull . --to ../copy");
        let pulled = ["data/row", "beside"].map(|name| self.read(&format!("../copy/shop/{name}")));
        assert_eq!(pulled, ["first\n", "beside the disk"]);

        claim("no clean-up command removes a file disk");
        let refused = self.berth("files rm --force data");
        assert!(refused.stderr.contains("remove the container first"), "{refused:?}");
        assert!(!self.docker.ok(&["volume", "ls", "-qf", "dangling=true"]).contains("berth-files"));
    }

    fn check_second_user(&self) {
        claim(
            "a second container reaches the directory through the first, also by a parent's mount",
        );
        let mount = format!("{}:/app", self.directory.display());
        let locker = ["-m", "128m", "-v", &mount, "python", "python3", "-c", LOCKER];
        self.docker.load(&["python"]);
        self.docker.ok(&[&["run", "-d", "--name", "second"], &locker[..], &["keep"]].concat());
        wait::until(TIMEOUT, "the second container has the lock", || {
            let log = self.docker.run(&["logs", "second"]);
            if log.stdout.contains("locked") { Ok(()) } else { Err(format!("{log:?}")) }
        });
        let second = |script: &str| self.docker.ok(&["exec", "second", "sh", "-ec", script]);
        assert_eq!(second("cat /app/data/row; echo second >>/app/data/row"), "first");
        assert_eq!(self.exec("db", "cat /data/row"), "first\nsecond");

        claim(
            "the second container keeps the directory when the first migrates, and when it is killed",
        );
        let other = if host_of(&self.cell, "shop-db-1") == "h1" { "h2" } else { "h1" };
        command_line::ok(&self.cell, 1, &["migrate", "shop-db-1", "--to", other]);
        second("echo moved >>/app/data/row");
        self.exec("db", "echo unsynced >>/data/row");
        self.docker.ok(&["rm", "-f", "shop-db-1"]);
        assert_eq!(
            second("echo alone >>/app/data/row; cat /app/data/row"),
            "first\nsecond\nmoved\nunsynced\nalone"
        );

        claim("its lock survives the change to a file server");
        assert_eq!(self.docker.ok(&[&["run", "--rm"], &locker[..]].concat()), "held");
        self.docker.ok(&["rm", "-f", "second"]);
    }

    fn check_run_flag_and_bound_volume(&self) {
        claim("compose run pushes the sources of --volume and of a volume with o=bind");
        self.write("seed/file", "bound\n");
        self.write("extra/file", "flag");
        assert_eq!(
            self.ok(&format!(
                "compose run --rm -T -v {}/extra:/extra:ro tool cat /named/file /extra/file",
                self.directory.display()
            )),
            "bound\nflag"
        );

        claim("Compose keeps the container of a volume with o=bind, and that volume is in use");
        let create = || {
            self.ok("compose create tool");
            self.docker.ok(&["inspect", "-f", "{{.Id}}", "shop-tool-1"])
        };
        assert_eq!(create(), create());
        assert!(
            self.docker.run(&["volume", "rm", "shop_named"]).stderr.contains("volume is in use")
        );
    }

    fn check_reset(&self) {
        claim("down -v names the data that remains");
        let down = self.berth("compose --profile=tool down -v");
        let data = self.directory.join("data");
        assert!(
            down.stderr.contains(&format!("rm --force PATH`:\n  {}", data.display())),
            "{down:?}"
        );

        claim("deleting the directory after down -v resets it, and its data is saved");
        std::fs::remove_dir_all(data).expect("the directory");
        self.ok("compose up -d");
        assert_eq!(self.exec("db", "ls -A /data"), "");
        assert!(self.read("data.removed-1/data/row").ends_with("alone\n"));

        claim("removing the files removes their disk");
        self.ok("compose down");
        assert_eq!(self.file_disks(), 1);
        self.ok("files rm --force .");
        assert_eq!(self.file_disks(), 0);
    }

    fn check_pod_start(&self) {
        claim(
            "a pod that the endpoint does not allow leaves nothing, and the error names the command",
        );
        let example =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/one-kernel/compose.yaml");
        self.write("compose.yaml", &std::fs::read_to_string(example).expect("the example"));
        self.write(".env", &format!("PORT={PORT}\nLOOPBACK_PORT={LOOPBACK_PORT}"));
        let refused = self.berth("compose up -d");
        assert!(
            refused.stderr.contains("berth endpoint set default --privileged true"),
            "{refused:?}"
        );
        assert!(!self.docker.ok(&["volume", "ls", "-q"]).contains("one-kernel"));

        claim("services in a pod share a socket and a network namespace, and publish their ports");
        command_line::ok(&self.cell, 1, &["endpoint", "set", "default", "--privileged", "true"]);
        self.write("compose.override.yaml", OVERRIDE);
        self.docker.load(&["dockerd"]);
        self.docker.ok(&["tag", "dockerd", "docker:29-dind"]);
        self.docker.ok(&["tag", "busybox", "worker"]);
        self.write("note", "old");
        self.ok("compose up -d");
        await_new_message(|| fetch(&format!("http://127.0.0.1:{PORT}/")));
        assert!(fetch(&format!("http://127.0.0.1:{LOOPBACK_PORT}/")).is_ok());
        assert_eq!(self.docker.ok(&["ps", "--format", "{{.Names}}"]), "one-kernel-pod");
        let pods = command_line::ok(&self.cell, 1, &["get", "pods"]);
        assert!(pods.contains("one-kernel-pod") && pods.contains(&PORT.to_string()), "{pods}");
    }

    fn check_one_kernel(&self) {
        claim("a service has the engine's socket and the latest push");
        self.write("note", "new");
        self.ok("files push note");
        let script = "test -S /var/run/docker.sock; echo kept >/work/row; cat /note";
        assert_eq!(self.exec("worker", script), "new");
        assert_eq!(
            self.exec("log", "mkdir /data/job; exec 3>/data/job/log; rm -r /data/job; echo gone"),
            "gone"
        );

        claim("run, scaling and --volumes-from work beside a running service, without a restart");
        let started = self.docker.ok(&["inspect", "-f", "{{.State.StartedAt}}", "one-kernel-pod"]);
        self.ok(&format!(
            "compose run --rm -T -v {}/out:/out worker cp /work/row /out",
            self.directory.display()
        ));
        self.ok("files pull out");
        assert_eq!(self.read("out/row"), "kept\n");
        self.ok("compose up -d --scale worker=2");
        let line = "pod docker one-kernel-pod run --rm --volumes-from one-kernel-worker-2:ro busybox cat /work/row";
        assert_eq!(self.ok(line), "kept");
        assert_eq!(
            self.docker.ok(&["inspect", "-f", "{{.State.StartedAt}}", "one-kernel-pod"]),
            started
        );
        assert_eq!(self.berth("compose exec -T worker false").code, Some(1));
        self.ok("pod docker one-kernel-pod rm -f one-kernel-worker-2");
    }

    fn check_pod_mobility(&self) {
        claim("the pod migrates live");
        let boot = || self.exec("worker", "sync; cat /proc/sys/kernel/random/boot_id");
        let (first, host) = (boot(), host_of(&self.cell, "one-kernel-pod"));
        let other = if host == "h1" { "h2" } else { "h1" };
        command_line::ok(&self.cell, 1, &["migrate", "one-kernel-pod", "--to", other]);
        assert_eq!(boot(), first);

        claim("after a failover, services without a restart policy run again with their data");
        let state = self.cell.state.path().display().to_string();
        command_line::ok(&self.cell, 1, &["host", "kill", other, "--state", &state]);
        wait::until(TIMEOUT, "the pod runs on another host", || {
            let pods = command_line::ok(&self.cell, 1, &["get", "pods"]);
            if pods.contains("running") && !pods.contains(other) { Ok(()) } else { Err(pods) }
        });
        assert_ne!(boot(), first);
        assert_eq!(self.exec("worker", "cat /work/row"), "kept");
        await_new_message(|| Ok(self.exec("log", "cat /data/index.html")));
    }

    fn check_pod_removal(&self) {
        claim("down removes the pod and keeps its volumes, and the next up returns to the pod");
        self.ok("compose down -t 0");
        assert_eq!(self.docker.ok(&["ps", "-aq"]), "");
        self.write("compose.yaml", &self.read("compose.yaml").replace("pod: true", "pod: false"));
        assert!(self.berth("compose up -d").stderr.contains("berth compose --leave-pod up"));
        self.write("compose.yaml", &self.read("compose.yaml").replace("x-berth", "x-other"));
        assert_eq!(self.ok("compose run --rm -T worker cat /work/row"), "kept");

        claim("down -v also removes the pod's volume");
        self.ok("compose down -v -t 0");
        assert!(!self.docker.ok(&["volume", "ls", "-q"]).contains("one-kernel"));
        assert!(!self.docker.ok(&["network", "ls"]).contains("one-kernel"));
    }
}

/// Waits until `page` has more of the probe's messages than at first.
fn await_new_message(page: impl Fn() -> Result<String, String>) {
    let count = || page().map(|page| page.matches("the page is up").count());
    let first = count().unwrap_or(0);
    wait::until(TIMEOUT, "the probe logs a message", || {
        count()
            .and_then(|count| if count > first { Ok(()) } else { Err(format!("{count} messages")) })
    });
}
