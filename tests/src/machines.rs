//! Machines on which berth is installed with its default paths, ports and names.
//!
//! Each has its own network, mount, PID and UTS namespaces, a clock from libfaketime, and a disk that holds its changes
//! to /etc and /var/lib. A script replaces systemd, and a bind mount the NAS. A power cut kills every process, but loses
//! no unsynced write.

use crate::cell::files_below;
use crate::docker::{Outcome, finish_within, spawn};
use crate::namespaces::BridgedNamespaces;
use crate::tmpfs::Tmpfs;
use crate::{from_environment, wait};
use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

pub const DISK_MIB: u64 = 65_536;
pub const NAS: &str = "/var/lib/nas";
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const TIMEOUT: Duration = Duration::from_secs(150);
/// The machine's first process. It ends with its standard input, and so with the test.
const INIT: &str = r#"set -e
echo "$1" > /proc/sys/kernel/hostname
ip route replace default dev eth0
for path in /etc /var/lib; do
    mkdir -p "$2/upper$path" "$2/work$path"
    mount -t overlay overlay -o "lowerdir=$path,upperdir=$2/upper$path,workdir=$2/work$path" $path
done
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir -p /run/berth/node /var/lib/home /var/lib/nas
echo $RANDOM > /run/berth/node/simulated-boot
echo; read"#;

/// Machine `n`, counted from 1, has the host name `h<n>`.
pub struct Machines {
    running: Mutex<BTreeMap<usize, Child>>,
    pub network: BridgedNamespaces,
    disks: Vec<Tmpfs>,
    common: tempfile::TempDir,
}

impl Machines {
    pub fn create(name: &str, subnet: u8, count: usize) -> Machines {
        assert!(Path::new(FAKETIME).exists(), "install the package faketime");
        let all = Machines {
            running: Mutex::default(),
            network: BridgedNamespaces::create(name, subnet, count),
            disks: (0..count).map(|_| Tmpfs::mount(DISK_MIB)).collect(),
            common: tempfile::tempdir().expect("a directory"),
        };
        ["bin", "logs", "nas"]
            .iter()
            .try_for_each(|it| fs::create_dir(all.path(it)))
            .expect("directories");
        symlink(from_environment("BERTH_BIN"), all.path("bin/berth")).expect("a link");
        symlink(
            concat!(env!("CARGO_MANIFEST_DIR"), "/src/systemctl.sh"),
            all.path("bin/systemctl"),
        )
        .expect("a link");
        for n in 1..=count {
            all.set_clock(n, "+0");
            all.boot(n);
        }
        all
    }

    /// A path that all machines see, as `$COMMON/name`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.common.path().join(name)
    }

    pub fn disk(&self, n: usize) -> &Tmpfs {
        &self.disks[n - 1]
    }

    /// Starts the machine and its services, without the NAS.
    pub fn boot(&self, n: usize) {
        let mut command = self.network.command(n - 1, "unshare");
        command.args("--mount --uts --pid --kill-child --mount-proc bash -c".split(' '));
        command.args([INIT, "-", &format!("h{n}")]).arg(self.disk(n).path());
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare");
        child.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("the machine boots");
        self.running.lock().expect("a lock").insert(n, child);
        self.ok(n, "for it in scheduler keeper switch node; do [ ! -e /etc/berth/$it.toml ] || systemctl enable berth-$it.service; done");
    }

    pub fn mount_nas(&self, n: usize) {
        self.ok(n, &format!("mount --bind $COMMON/nas {NAS}"));
    }

    pub fn cut_power(&self, n: usize) {
        let child = self.running.lock().expect("a lock").remove(&n);
        // `wait` closes the standard input.
        child.into_iter().for_each(|mut it| drop(it.wait()));
    }

    /// Erases the disk of a machine that is off.
    pub fn erase(&self, n: usize) {
        fs::remove_dir_all(self.disk(n).path().join("upper")).expect("the machine's files");
    }

    /// `offset` is such as `+365d`. Running processes follow within a second.
    pub fn set_clock(&self, n: usize, offset: &str) {
        let new = self.path("clock");
        fs::write(&new, offset)
            .and_then(|()| fs::rename(&new, self.path(&format!("clock-{n}"))))
            .expect("a file");
    }

    pub fn is_on(&self, n: usize) -> bool {
        self.running.lock().expect("a lock").contains_key(&n)
    }

    /// Runs a shell command as root.
    pub fn run(&self, n: usize, line: &str) -> Outcome {
        let pid =
            self.running.lock().expect("a lock").get(&n).map(Child::id).expect("the machine is on");
        let mut command = Command::new("nsenter");
        command.args([format!("--target={pid}"), format!("--pid=/proc/{pid}/ns/pid_for_children")]);
        command
            .args([
                "--mount",
                "--uts",
                "--net",
                "timeout",
                "100",
                "env",
                &format!("LD_PRELOAD={FAKETIME}"),
                "bash",
                "-ec",
                line,
            ])
            .env_clear();
        command.env("PATH", format!("{}:{}", self.path("bin").display(), from_environment("PATH")));
        command
            .env("HOME", "/var/lib/home")
            .env("COMMON", self.common.path())
            .env("LOGS", self.path("logs"));
        command.env("FAKETIME_TIMESTAMP_FILE", self.path(&format!("clock-{n}")));
        command.envs(
            [
                "FAKETIME_CACHE_DURATION",
                "FAKETIME_DONT_FAKE_MONOTONIC",
                "FAKETIME_DISABLE_SHM",
                "NO_FAKE_STAT",
            ]
            .map(|it| (it, "1")),
        );
        finish_within(spawn(command), line, TIMEOUT)
    }

    pub fn ok(&self, n: usize, line: &str) -> String {
        self.run(n, line).expect_success(line)
    }

    /// Repeats a command until it succeeds.
    pub fn until(&self, n: usize, line: &str) -> String {
        wait::until(TIMEOUT, line, || {
            let outcome = self.run(n, line);
            if outcome.code == Some(0) { Ok(outcome.stdout) } else { Err(format!("{outcome:?}")) }
        })
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        (1..=self.disks.len()).for_each(|n| self.cut_power(n));
        for log in files_below(&self.path("logs")) {
            let text = fs::read_to_string(&log).unwrap_or_default();
            if std::thread::panicking() {
                eprintln!("{}, newest first:", log.display());
                text.lines().rev().take(12).for_each(|line| eprintln!("  {line:.300}"));
            } else {
                assert_eq!(
                    text.lines().find(|it| it.contains("panicked")),
                    None,
                    "{}",
                    log.display()
                );
            }
        }
    }
}

/// Extracts the commands from the output of `berth init`. Hosts get simulated VMs.
pub fn join_commands(printed: &str) -> Vec<String> {
    let mut all = Vec::from_iter(
        printed.lines().filter(|it| it.starts_with("  berth join")).map(str::to_owned),
    );
    all.iter_mut()
        .filter(|it| !it.contains("--scheduler"))
        .for_each(|it| *it += " --set hypervisor=simulated");
    all
}
