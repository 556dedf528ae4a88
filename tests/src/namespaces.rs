//! Network namespaces joined by a bridge, whose links can be cut in one or both directions.
//!
//! ```text
//!   <name>-br ──┬── <name>-v1 ═ eth0 10.84.x.1 in <name>-s1
//!               └── <name>-v2 ═ eth0 10.84.x.2 in <name>-s2
//! ```
//!
//! A cut is a blackhole route: packets are dropped, and the receiver is not notified. The
//! namespaces are isolated from the test machine's own network in both directions.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Ensures that a test runs as root. Returns `false` if this process is root, so the test should
/// continue. Otherwise runs the calling test again under `sudo`, and returns `true`.
///
/// # Panics
/// If the test failed or did not run under `sudo`, or if `sudo` needs a password.
pub fn ran_as_root() -> bool {
    if rustix::process::geteuid().is_root() {
        return false;
    }
    let mut sudo = Command::new("sudo");
    sudo.args(["-n", "env"]);
    for (name, value) in std::env::vars() {
        if name.starts_with("BERTH_")
            || ["PATH", "NFS_GANESHA", "CEPH_PREFIX", "DOCKER_COMPOSE"].contains(&&*name)
        {
            sudo.arg(format!("{name}={value}"));
        }
    }
    sudo.arg(std::env::current_exe().expect("the path of the test binary"));
    // The test harness names each thread after its test.
    let test = std::thread::current().name().expect("the thread of a test").to_owned();
    let output = sudo.args(["--exact", &test, "--nocapture"]).stderr(Stdio::inherit()).output();
    let summary = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    assert!(
        summary.as_ref().is_ok_and(|summary| summary.contains("test result: ok. 1 passed;")),
        "{test} did not pass as root. It needs root, or sudo without a password: {summary:?}"
    );
    true
}

/// A set of bridged network namespaces, removed on drop. The processes inside must have exited by
/// then.
pub struct BridgedNamespaces {
    name: String,
    subnet: u8,
    count: usize,
}

impl BridgedNamespaces {
    /// Creates `count` namespaces, replacing any that a killed test left behind. Requires root.
    pub fn create(name: &str, subnet: u8, count: usize) -> BridgedNamespaces {
        let namespaces = BridgedNamespaces { name: name.to_owned(), subnet, count };
        namespaces.remove();
        let bridge = namespaces.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"]);
        ip(&["link", "set", &bridge, "up"]);
        for at in 0..count {
            let namespace = namespaces.namespace(at);
            let outside = namespaces.veth(at);
            ip(&["netns", "add", &namespace]);
            let pair = ["link", "add", &outside, "type", "veth", "peer", "name", "eth0"];
            ip(&[&pair[..], &["netns", &namespace]].concat());
            ip(&["link", "set", &outside, "master", &bridge, "up"]);
            let inside = |arguments: &[&str]| ip(&[&["-n", &namespace], arguments].concat());
            inside(&["addr", "add", &format!("{}/24", namespaces.address(at)), "dev", "eth0"]);
            inside(&["link", "set", "lo", "up"]);
            inside(&["link", "set", "eth0", "up"]);
        }
        namespaces
    }

    pub fn address(&self, at: usize) -> Ipv4Addr {
        let last = u8::try_from(at + 1).expect("a handful of namespaces");
        Ipv4Addr::new(10, 84, self.subnet, last)
    }

    /// A command that runs in the namespace with index `at`.
    pub fn command(&self, at: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(at), program]);
        command
    }

    /// Returns a handle to each network namespace, which a thread can use to open connections from
    /// inside it.
    pub fn handles(&self) -> Vec<NamespaceHandle> {
        (0..self.count).map(|at| NamespaceHandle::open(&self.namespace(at))).collect()
    }

    /// Drops all packets from namespace `from` to namespace `to`.
    pub fn cut(&self, from: usize, to: usize) {
        self.route("replace", from, to);
    }

    pub fn restore(&self, from: usize, to: usize) {
        self.route("del", from, to);
    }

    fn route(&self, verb: &str, from: usize, to: usize) {
        let to = format!("{}/32", self.address(to));
        ip(&["-n", &self.namespace(from), "route", verb, "blackhole", &to]);
    }

    fn bridge(&self) -> String {
        format!("{}-br", self.name)
    }

    /// The bridge-side end of a namespace's veth pair.
    fn veth(&self, at: usize) -> String {
        format!("{}-v{}", self.name, at + 1)
    }

    fn namespace(&self, at: usize) -> String {
        format!("{}-s{}", self.name, at + 1)
    }

    fn remove(&self) {
        for at in 0..self.count {
            // Delete the veth explicitly, because it lingers for as long as anything holds its
            // namespace open.
            let outside = self.veth(at);
            if Path::new("/sys/class/net").join(&outside).exists() {
                ip(&["link", "del", &outside]);
            }
            if Path::new("/run/netns").join(self.namespace(at)).exists() {
                ip(&["netns", "del", &self.namespace(at)]);
            }
        }
        if Path::new("/sys/class/net").join(self.bridge()).exists() {
            ip(&["link", "del", &self.bridge()]);
        }
    }
}

impl Drop for BridgedNamespaces {
    fn drop(&mut self) {
        self.remove();
    }
}

/// A handle with which a thread enters a network namespace and returns from it.
pub struct NamespaceHandle {
    inside: File,
    outside: File,
}

impl NamespaceHandle {
    /// Opens the namespace that has this name in `ip netns`.
    pub fn open(namespace: &str) -> NamespaceHandle {
        let inside = File::open(Path::new("/run/netns").join(namespace));
        let outside = File::open("/proc/thread-self/ns/net");
        NamespaceHandle {
            inside: inside.expect("`ip netns add` leaves a file"),
            outside: outside.expect("the thread's current namespace"),
        }
    }

    /// Runs `work` inside the namespace. Sockets stay in the namespace in which they were created.
    pub fn within<T>(&self, work: impl FnOnce() -> T) -> T {
        enter(&self.inside);
        let result = work();
        enter(&self.outside);
        result
    }
}

/// Moves the calling thread, and no other, into a network namespace.
fn enter(namespace: &File) {
    let entered = move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
    entered.expect("the namespace can be entered");
}

/// Runs `ip` with these arguments.
///
/// # Panics
/// If the `ip` command fails.
pub fn ip(arguments: &[&str]) {
    let output = Command::new("ip").args(arguments).output().expect("`ip` is on PATH");
    assert!(
        output.status.success(),
        "ip {} failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
}
