//! Tests the hypervisor's sandbox against a guest that has escaped into it. Each test attaches to
//! the hypervisor of a running container VM with ptrace, injects system calls and checks their
//! results.

#![expect(unsafe_code, reason = "ptrace has no safe wrapper")]

use super::*;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::os::unix::fs::FileExt as _;

/// Distance below the traced process's stack pointer at which its stack is unused and can hold
/// system call arguments.
const SCRATCH_OFFSET: u64 = 2048;

struct Hijacked {
    pid: u32,
    memory: std::fs::File,
    /// The original registers, which are restored on detach.
    registers: libc::user_regs_struct,
}

impl Hijacked {
    fn attach(pid: u32) -> Hijacked {
        let path = format!("/proc/{pid}/mem");
        let memory = std::fs::File::options().read(true).write(true).open(path).unwrap();
        // SAFETY: every field of `user_regs_struct` is an integer, so all zeros is valid.
        let registers = unsafe { std::mem::zeroed() };
        let mut hijacked = Hijacked { pid, memory, registers };
        // Retry until the hypervisor is stopped with `rip` just after a `syscall` instruction,
        // which the test reuses to inject calls. This is its usual state.
        for _ in 0..10_000 {
            hijacked.trace(libc::PTRACE_ATTACH, 0);
            assert!(hijacked.stopped());
            hijacked.registers = hijacked.registers();
            let mut code = [0; 2];
            hijacked.memory.read_exact_at(&mut code, hijacked.registers.rip - 2).unwrap();
            if code == [0x0f, 0x05] {
                return hijacked;
            }
            hijacked.trace(libc::PTRACE_DETACH, 0);
            std::thread::yield_now();
        }
        panic!("the hypervisor was never found in a system call");
    }

    fn trace(&self, request: libc::c_uint, data: u64) {
        // SAFETY: `data` is an integer, or the address of a register set that outlives the call.
        let done = unsafe { libc::ptrace(request, self.pid as libc::pid_t, 0, data) };
        assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
    }

    /// Waits for the process to stop. Returns `false` if it terminated instead.
    fn stopped(&self) -> bool {
        let pid = Pid::from_raw(self.pid as i32);
        waitpid(pid, WaitOptions::UNTRACED).unwrap().unwrap().1.stopped()
    }

    fn registers(&self) -> libc::user_regs_struct {
        let mut registers = self.registers;
        self.trace(libc::PTRACE_GETREGS, (&raw mut registers) as u64);
        registers
    }

    /// Injects a system call. Returns its errno, 0 on success, or `None` if the call killed the
    /// process.
    fn call(&self, number: libc::c_long, arguments: [u64; 4]) -> Option<i32> {
        self.raw_call(number, arguments).map(|answer| if answer < 0 { -answer as i32 } else { 0 })
    }

    fn raw_call(&self, number: libc::c_long, arguments: [u64; 4]) -> Option<i64> {
        let mut registers = self.registers;
        registers.rip -= 2;
        registers.rax = number as u64;
        // Keep the kernel from restarting the interrupted system call.
        registers.orig_rax = u64::MAX;
        [registers.rdi, registers.rsi, registers.rdx, registers.r10] = arguments;
        self.trace(libc::PTRACE_SETREGS, (&raw const registers) as u64);
        self.trace(libc::PTRACE_SINGLESTEP, 0);
        self.stopped().then(|| self.registers().rax as i64)
    }

    /// Copies bytes to the unused stack of the process and returns their address.
    fn put(&self, bytes: &[u8]) -> u64 {
        let at = self.registers.rsp - SCRATCH_OFFSET;
        self.memory.write_all_at(bytes, at).unwrap();
        at
    }

    fn put_path(&self, text: &Path) -> u64 {
        self.put(&[text.as_os_str().as_encoded_bytes(), b"\0"].concat())
    }

    /// Makes the process connect to a port on the loopback address.
    fn connect(&self, port: u16) -> Option<i32> {
        let (internet, stream) = (libc::AF_INET as u64, libc::SOCK_STREAM as u64);
        let socket = self.raw_call(libc::SYS_socket, [internet, stream, 0, 0])? as u64;
        let family = (libc::AF_INET as u16).to_ne_bytes();
        let address = [&family[..], &port.to_be_bytes(), &[127, 0, 0, 1], &[0; 8]].concat();
        let connected = self.call(libc::SYS_connect, [socket, self.put(&address), 16, 0]);
        self.call(libc::SYS_close, [socket, 0, 0, 0]);
        connected
    }

    fn open(&self, path: &Path, flags: i32) -> Option<i32> {
        let at = self.put_path(path);
        self.call(libc::SYS_openat, [libc::AT_FDCWD as u64, at, flags as u64, 0])
    }

    fn detach(self) {
        self.trace(libc::PTRACE_SETREGS, (&raw const self.registers) as u64);
        self.trace(libc::PTRACE_DETACH, 0);
    }

    /// Returns the descriptor of the process's open file whose path contains `name`.
    fn file(&self, name: &str) -> u64 {
        let mut files = std::fs::read_dir(format!("/proc/{}/fd", self.pid)).unwrap();
        let file = files.find_map(|file| {
            let path = file.unwrap().path();
            let target = std::fs::read_link(&path).unwrap();
            target.to_string_lossy().contains(name).then_some(path)
        });
        file.unwrap().file_name().unwrap().to_str().unwrap().parse().unwrap()
    }
}

/// The namespaces that the process does not share with the test process.
fn own_namespaces(pid: u32) -> Vec<&'static str> {
    let link = |pid: &str, name: &str| {
        std::fs::read_link(format!("/proc/{pid}/ns/{name}")).expect("a namespace")
    };
    let mut names = vec!["ipc", "mnt", "net", "uts"];
    names.retain(|name| link(&pid.to_string(), name) != link("self", name));
    names
}

#[actix_rt::test]
async fn hypervisor_has_cgroup_limits_and_no_network_if_container_has_none() {
    let groups = groups();
    let mut host = Host::confined_by(Confiner::new(Ok(groups.clone()), None)).await;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for (container, network, connected) in
        [(1, NetworkMode::Egress, 0), (2, NetworkMode::None, libc::ENETUNREACH)]
    {
        let mut settings = host.settings_of(container, 1, &["sleep", "1000"]);
        Arc::make_mut(&mut settings.order.spec).network = network.clone();
        let handle = host.start(&settings);
        host.started().await;
        let pid = hypervisor_of(&settings);
        assert_eq!(own_namespaces(pid).contains(&"net"), connected != 0);
        let hijacked = Hijacked::attach(pid);
        assert_eq!(hijacked.connect(port), Some(connected), "{network:?}");
        hijacked.detach();
        for names in [["memory.max", "memory.limit_in_bytes"], ["pids.max"; 2]] {
            let directories = groups.directories(&settings.plan().name());
            let files = directories.iter().flat_map(|group| names.map(|name| group.join(name)));
            let bound = files.map(std::fs::read_to_string).find_map(Result::ok).unwrap();
            // Check that the cgroup has a limit. Without one, the file contains `max` or a number
            // larger than any host's memory.
            assert!(bound.trim().parse::<u64>().unwrap() < 1 << 50, "{bound}");
        }
        handle.stop(StopOrder { signal: 9, grace_seconds: None });
        assert_eq!(host.ended(&handle).await.code, 137);
    }
    groups.close();
}

#[actix_rt::test]
async fn hijacked_hypervisor_reaches_only_its_own_guest() {
    let groups = groups();
    let mut host = Host::confined_by(Confiner::new(Ok(groups.clone()), None)).await;
    check_isolation(&mut host, "base.squashfs", libc::EBADF).await;
    groups.close();
}

#[actix_rt::test]
async fn hijacked_clone_hypervisor_reaches_only_its_own_guest() {
    let groups = groups();
    let mut host = clones::host_confined_by(Confiner::new(Ok(groups.clone()), None)).await;
    check_isolation(&mut host, "memfd:berth-template", libc::EPERM).await;
    host.hypervisor.close().await;
    groups.close();
}

/// Asserts that a compromised hypervisor can reach only its own guest. `shared` names a file that
/// other hypervisors have open too, and writing to it must fail with `write_errno`.
async fn check_isolation(host: &mut Host, shared: &str, write_errno: i32) {
    let [settings, other] =
        [1, 2].map(|container| host.settings_of(container, 1, &["sleep", "1000"]));
    let handles = [&settings, &other].map(|settings| host.start(settings));
    host.started().await;
    host.started().await;
    let (pid, neighbour) = (hypervisor_of(&settings), u64::from(hypervisor_of(&other)));
    assert_eq!(own_namespaces(pid), ["ipc", "mnt", "uts"]);
    check_open_files(host, &settings);

    let hijacked = Hijacked::attach(pid);
    let refused = Some(libc::EPERM);
    let (not_found, read) = (Some(libc::ENOENT), libc::O_RDONLY);
    assert_eq!(
        hijacked.open(Path::new("/etc/resolv.conf"), read),
        Some(0),
        "injected system calls work"
    );
    for hidden in [
        "/etc/passwd".into(),
        "/proc/self/root".into(),
        format!("/proc/{neighbour}/mem").into(),
        other.directory.join("delta.qcow2"),
        other.run_directory.join("monitor.sock"),
        // Even the hypervisor's own files cannot be opened by path.
        settings.run_directory.join("monitor.sock"),
        settings.base.clone(),
    ] {
        assert_eq!(hijacked.open(&hidden, read), not_found, "{}", hidden.display());
    }
    let write = libc::O_WRONLY | libc::O_CREAT;
    assert_eq!(hijacked.open(Path::new("/file"), write), Some(libc::EACCES));
    for pid in [neighbour, u64::from(std::process::id()), 1] {
        assert_eq!(hijacked.call(libc::SYS_kill, [pid, 9, 0, 0]), refused);
    }
    let attach = u64::from(libc::PTRACE_ATTACH);
    assert_eq!(hijacked.call(libc::SYS_ptrace, [attach, neighbour, 0, 0]), refused);
    assert_eq!(hijacked.call(libc::SYS_setuid, [0; 4]), refused);
    let here = hijacked.put_path(Path::new("."));
    for call in [libc::SYS_chroot, libc::SYS_umount2] {
        assert_eq!(hijacked.call(call, [here, 0, 0, 0]), refused);
    }
    let (internet, raw) = (libc::AF_INET as u64, libc::SOCK_RAW as u64);
    assert_eq!(hijacked.call(libc::SYS_socket, [internet, raw, 1, 0]), refused);
    let shared = hijacked.file(shared);
    assert_eq!(hijacked.call(libc::SYS_pwrite64, [shared, here, 1, 0]), Some(write_errno));
    // Try to open a file by handle, which needs no reachable path.
    let number = hijacked.put(&[8_u32, 1, 2, 0].map(u32::to_ne_bytes).concat());
    let anywhere = libc::AT_FDCWD as u64;
    assert_eq!(hijacked.call(libc::SYS_open_by_handle_at, [anywhere, number, 0, 0]), refused);
    hijacked.detach();
    assert!(handles[0].sample().await.is_ok(), "the VM keeps working after the detach");

    // A hypervisor that executes a program or mounts a file system is killed.
    let calls = [libc::SYS_execve, libc::SYS_mount];
    for ((settings, handle), call) in [&settings, &other].into_iter().zip(&handles).zip(calls) {
        let hijacked = Hijacked::attach(hypervisor_of(settings));
        let program = hijacked.put_path(Path::new("/bin/sh"));
        assert_eq!(hijacked.call(call, [program, 0, 0, 0]), None);
        assert_eq!(host.ended(handle).await.code, 255);
    }
}

/// Asserts that the files that the hypervisor has open under the test host's root all belong to its
/// VM. None may be a directory, because a directory descriptor would allow an escape from the
/// sandbox.
fn check_open_files(host: &Host, settings: &VmSettings) {
    // Also allow `templates/stage`, which holds the files that a VM started from a template uses to
    // warm up. They contain no tenant data.
    let [blanks, stage] =
        ["datastore/blanks", "templates/stage"].map(|path| host.root.path().join(path));
    let own = [&settings.directory, &settings.run_directory, &settings.base, &blanks, &stage];
    let files = std::fs::read_dir(format!("/proc/{}/fd", hypervisor_of(settings))).unwrap();
    let files = files.filter_map(|file| std::fs::read_link(file.unwrap().path()).ok());
    let files: Vec<PathBuf> = files.filter(|file| file.starts_with(host.root.path())).collect();
    assert!(files.contains(&settings.plan().delta), "{files:?}");
    for file in files {
        let is_own = own.iter().any(|own| file.starts_with(own));
        assert!(is_own && !file.is_dir(), "{}", file.display());
    }
}

#[actix_rt::test]
async fn tampered_delta_disk_cannot_reference_host_files() {
    let mut host = Host::new().await;
    let settings = host.settings(1, &["sh", "-c", "echo kept > /file"]);
    let handle = host.start(&settings);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 0);

    let delta = settings.plan().delta;
    let rebase_arguments = ["rebase", "-u", "-F", "raw", "-b", "/etc/passwd"];
    let written = Command::new("qemu-img").args(rebase_arguments).arg(&delta).status().unwrap();
    assert!(written.success());
    let settings = host.settings(2, &["cat", "/file"]);
    let handle = host.start(&settings);
    host.started().await;
    assert_eq!(host.ended(&handle).await.code, 0);
    assert_eq!(full_output(&settings).await, "kept\n");

    // Set the qcow2 feature bit for an external data file.
    std::fs::File::options().write(true).open(&delta).unwrap().write_all_at(&[4], 79).unwrap();
    let handle = host.start(&host.settings(3, &["true"]));
    let exit = host.ended(&handle).await;
    assert!(exit.error.contains("refers to an external data file"), "{}", exit.error);
}
