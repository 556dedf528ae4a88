//! Lifts the kernel's limits that scale with the size of the machine. In a small VM they would stop a container
//! long before its own limits do. The memory behind them is charged to the container's cgroup.

use crate::power::say;
use std::fs;

/// About what a host with 64 GiB and systemd has. `--sysctl` overrides them.
const LIMITS: [(&str, &str); 22] = [
    // The default refuses one allocation that is larger than the machine, even if it is never touched.
    ("vm/overcommit_memory", "1"),
    ("vm/max_map_count", "1048576"),
    ("fs/file-max", "9223372036854775807"),
    ("fs/nr_open", "1073741816"),
    ("fs/epoll/max_user_watches", "16777216"),
    ("fs/inotify/max_user_watches", "524288"),
    ("fs/fanotify/max_user_marks", "524288"),
    ("kernel/pid_max", "4194304"),
    ("kernel/threads-max", "524288"),
    ("net/ipv4/tcp_mem", "786432 1048576 1572864"),
    ("net/ipv4/udp_mem", "1572864 2097152 3145728"),
    ("net/ipv4/tcp_max_syn_backlog", "4096"),
    ("net/ipv4/tcp_max_orphans", "262144"),
    // These sockets are charged to no cgroup, so the limit stays lower: 4 MiB of them.
    ("net/ipv4/tcp_max_tw_buckets", "16384"),
    ("user/max_cgroup_namespaces", "262144"),
    ("user/max_ipc_namespaces", "262144"),
    ("user/max_mnt_namespaces", "262144"),
    ("user/max_net_namespaces", "262144"),
    ("user/max_pid_namespaces", "262144"),
    ("user/max_time_namespaces", "262144"),
    ("user/max_user_namespaces", "262144"),
    ("user/max_uts_namespaces", "262144"),
];

/// A large machine keeps what is higher already.
pub fn lift() {
    let first = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    for (name, value) in LIMITS {
        let path = format!("/proc/sys/{name}");
        let lifted = fs::read_to_string(&path).and_then(|now| {
            if first(&now) < first(value) { fs::write(&path, value) } else { Ok(()) }
        });
        if let Err(error) = lifted {
            say(&format!("write {value} to {path}: {error}"));
        }
    }
}
