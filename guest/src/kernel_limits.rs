//! Raises the kernel limits that scale with the size of the VM. In a small VM they would stop a
//! container long before its own limits do. The memory that these resources use is charged to the
//! container's cgroup.

use crate::power::log_to_console;
use std::fs;

/// Sysctls and their raised values, roughly those of a systemd host with 64 GiB of memory.
/// `--sysctl` overrides them.
const LIMITS: [(&str, &str); 22] = [
    // The kernel's default overcommit mode refuses a single allocation larger than the VM's memory,
    // even if its pages are never touched.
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
    // TIME_WAIT sockets are not charged to any cgroup, so their limit is raised only moderately:
    // 16,384 of them use 4 MiB in total.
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

/// Raises each limit, unless its current value is already higher.
pub fn lift() {
    let first = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    for (name, value) in LIMITS {
        let path = format!("/proc/sys/{name}");
        let lifted = fs::read_to_string(&path).and_then(|current| {
            if first(&current) < first(value) { fs::write(&path, value) } else { Ok(()) }
        });
        if let Err(error) = lifted {
            log_to_console(&format!("write {value} to {path}: {error}"));
        }
    }
}
