//! The system calls that rustix does not wrap. All of the agent's `unsafe` code is in this file, in
//! [`bpf`] and in [`interfaces`].
//!
//! The agent is single-threaded. Calls that rely on this say so.
#![expect(unsafe_code, reason = "PID 1 needs calls that no crate wraps; each says why it is sound")]

pub mod bpf;
pub mod interfaces;

use rustix::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::ffi::{CString, c_int, c_ulong};
use std::io::{Error, Result};

/// Makes the allocator keep the memory of one channel window. Otherwise a stream's buffers are
/// unmapped and faulted in again for every batch.
pub fn keep_freed_memory() {
    // SAFETY: it only sets a number, and no other thread allocates.
    unsafe { libc::mallopt(libc::M_TRIM_THRESHOLD, 1 << 20) };
}

/// A descriptor that is readable when a child changed state. SIGCHLD is blocked from here on.
pub fn child_signals() -> Result<OwnedFd> {
    // SAFETY: the set is initialised by sigemptyset before use, and the calls only read it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGCHLD);
        check(libc::sigprocmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()))?;
        let fd = check(libc::signalfd(-1, &set, libc::SFD_NONBLOCK | libc::SFD_CLOEXEC))?;
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// A descriptor that tells of every signal, all of which are blocked from here on.
pub fn block_signals() -> Result<OwnedFd> {
    // SAFETY: the set is initialised by sigfillset before use, and the calls only read it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigfillset(&mut set);
        check(libc::sigprocmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()))?;
        Ok(OwnedFd::from_raw_fd(check(libc::signalfd(-1, &set, libc::SFD_CLOEXEC))?))
    }
}

/// The number of the next signal that came on it.
pub fn next_signal(signals: &OwnedFd) -> Result<c_int> {
    // struct signalfd_siginfo, which begins with the number.
    let mut told = [0; 128];
    rustix::io::read(signals, &mut told)?;
    let [a, b, c, d, ..] = told;
    Ok(c_int::from_ne_bytes([a, b, c, d]))
}

/// 0 in the child, its pid in the parent.
pub fn fork() -> Result<u32> {
    // SAFETY: the caller has one thread, so the child finds no lock held by another.
    let pid = unsafe { libc::fork() };
    u32::try_from(check(pid)?).map_err(Error::other)
}

/// Gives a new program the signals that it expects: none blocked, none ignored.
pub fn reset_signals() {
    // SAFETY: sets dispositions of this process only; 9, 19 and unknown numbers are refused
    // harmlessly.
    unsafe {
        for signal in 1..=64 {
            libc::signal(signal, libc::SIG_DFL);
        }
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, std::ptr::null_mut());
    }
}

/// Forks into new mount, pid, host name and IPC namespaces. 0 in the child, its pid in the parent.
pub fn fork_into_namespaces() -> Result<u32> {
    let flags = libc::CLONE_NEWNS
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWIPC
        | libc::SIGCHLD;
    // SAFETY: without CLONE_VM and with no stack given this is fork; the agent has one thread, so
    // the child finds no lock held by another.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags as c_ulong, 0, 0, 0, 0) };
    if pid < 0 {
        return Err(Error::last_os_error());
    }
    u32::try_from(pid).map_err(Error::other)
}

/// Forks into the pid namespace that `container` runs in; the child is in all others where it was.
/// 0 in the child, its pid as the caller numbers it in the parent.
pub fn fork_for_exec(container: &impl AsFd) -> Result<u32> {
    let own = std::fs::File::open("/proc/self/ns/pid")?;
    enter_for_children(container)?;
    // SAFETY: the agent has one thread, so the child finds no lock held by another.
    let pid = unsafe { libc::fork() };
    let failure = Error::last_os_error();
    if pid == 0 {
        return Ok(0);
    }
    // Later children belong to this namespace again, whatever became of this one.
    enter_for_children(&own)?;
    if pid < 0 {
        return Err(failure);
    }
    u32::try_from(pid).map_err(Error::other)
}

/// The pid namespace of children to come, by a process's descriptor or the namespace's own.
fn enter_for_children(namespace: &impl AsFd) -> Result<()> {
    // SAFETY: touches neither memory nor descriptors of this process.
    check(unsafe { libc::setns(namespace.as_fd().as_raw_fd(), libc::CLONE_NEWPID) }).map(drop)
}

/// Enters the mount, host name, IPC and cgroup namespaces of a process, and its root.
pub fn enter_namespaces(container: &impl AsFd) -> Result<()> {
    let all = libc::CLONE_NEWNS | libc::CLONE_NEWUTS | libc::CLONE_NEWIPC | libc::CLONE_NEWCGROUP;
    // SAFETY: touches neither memory nor descriptors of this process.
    check(unsafe { libc::setns(container.as_fd().as_raw_fd(), all) }).map(drop)
}

/// Enters a cgroup namespace whose root is the present cgroup.
pub fn unshare_cgroup() -> Result<()> {
    // SAFETY: touches neither memory nor descriptors of this process.
    check(unsafe { libc::unshare(libc::CLONE_NEWCGROUP) }).map(drop)
}

/// Closes every descriptor above stderr but those in `kept`: for the child of a fork, which forgets
/// whatever else it owned.
pub fn close_all_but(kept: &[RawFd]) -> Result<()> {
    let mut kept: Vec<u32> = kept.iter().filter_map(|fd| u32::try_from(*fd).ok()).collect();
    kept.sort_unstable();
    let mut from = 3;
    for fd in kept.into_iter().chain([u32::MAX]) {
        if fd > from {
            // SAFETY: the child goes on with the kept descriptors only and ends without destructors.
            let closed = unsafe { libc::syscall(libc::SYS_close_range, from, fd - 1, 0) };
            if closed < 0 {
                return Err(Error::last_os_error());
            }
        }
        from = from.max(fd.saturating_add(1));
    }
    Ok(())
}

/// Marks every descriptor above stderr to be closed at exec.
pub fn close_others_at_exec() -> Result<()> {
    const CLOSE_RANGE_CLOEXEC: c_int = 4;
    // SAFETY: changes flags of this process's descriptors only.
    let outcome = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, CLOSE_RANGE_CLOEXEC) };
    if outcome < 0 { Err(Error::last_os_error()) } else { Ok(()) }
}

/// Becomes another program. Returns only if that failed.
pub fn execute(path: &CString, arguments: &[CString], environment: &[CString]) -> Error {
    let pointers = |strings: &[CString]| {
        let mut pointers: Vec<_> = strings.iter().map(|string| string.as_ptr()).collect();
        pointers.push(std::ptr::null());
        pointers
    };
    let (arguments, environment) = (pointers(arguments), pointers(environment));
    // SAFETY: both arrays end with null and their strings outlive the call.
    unsafe { libc::execve(path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
    Error::last_os_error()
}

/// Has the kernel show `line`, words that each end in a zero byte, as this process's command line.
/// Only root may.
pub fn set_command_line(line: &'static [u8]) -> Result<()> {
    let start = line.as_ptr() as c_ulong;
    let end = start + line.len() as c_ulong;
    // What the kernel holds must be in order after each step; the old line is on the stack, above all
    // else.
    for (which, address) in [(libc::PR_SET_MM_ARG_START, start), (libc::PR_SET_MM_ARG_END, end)] {
        // SAFETY: the kernel only notes the addresses; what they point to stays as long as the process.
        check(unsafe { libc::prctl(libc::PR_SET_MM, which as c_ulong, address, 0, 0) })?;
    }
    Ok(())
}

/// Ends this process at once, without destructors or buffers: for the child of a fork.
pub fn exit_now(code: c_int) -> ! {
    // SAFETY: always allowed.
    unsafe { libc::_exit(code) }
}

/// Sends a signal by number, real-time signals included.
pub fn kill(pid: u32, signal: u8) -> Result<()> {
    let pid = libc::pid_t::try_from(pid).map_err(Error::other)?;
    // SAFETY: no memory is involved.
    check(unsafe { libc::kill(pid, c_int::from(signal)) }).map(drop)
}

/// Adds random bytes to the kernel's pool, counting each as eight bits, and reseeds from it.
pub fn add_entropy(urandom: &impl AsFd, bytes: &[u8]) -> Result<()> {
    const RNDADDENTROPY: c_ulong = 0x4008_5203;
    const RNDRESEEDCRNG: c_ulong = 0x5207;
    let length = u32::try_from(bytes.len()).map_err(Error::other)?;
    // struct rand_pool_info: bits of entropy, length, bytes.
    let mut request = Vec::with_capacity(8 + bytes.len());
    request.extend_from_slice(&length.saturating_mul(8).to_ne_bytes());
    request.extend_from_slice(&length.to_ne_bytes());
    request.extend_from_slice(bytes);
    let fd = urandom.as_fd().as_raw_fd();
    // SAFETY: the kernel reads the two numbers and then `length` bytes, all within `request`; it
    // copies from user memory and needs no alignment.
    check(unsafe { libc::ioctl(fd, RNDADDENTROPY, request.as_ptr()) })?;
    // SAFETY: takes no argument.
    check(unsafe { libc::ioctl(fd, RNDRESEEDCRNG) }).map(drop)
}

/// Has the wall clock gain so many microseconds, or lose them, half a millisecond in each second. What is
/// left of an earlier order is void.
pub fn slew_clock(microseconds: i64) -> Result<()> {
    // SAFETY: a `struct timex` is numbers, for which all zeros are good.
    let mut order: libc::timex = unsafe { std::mem::zeroed() };
    order.modes = libc::ADJ_OFFSET_SINGLESHOT;
    order.offset = microseconds;
    // SAFETY: the kernel reads and writes one `struct timex`.
    check(unsafe { libc::adjtimex(&mut order) }).map(drop)
}

/// Has a mounted ext4 file system take up so many blocks of its disk. `mounted` is anything in it.
pub fn grow_file_system(mounted: &impl AsFd, blocks: u64) -> Result<()> {
    const EXT4_IOC_RESIZE_FS: c_ulong = 0x4008_6610;
    // SAFETY: the kernel reads one number of 64 bits.
    check(unsafe { libc::ioctl(mounted.as_fd().as_raw_fd(), EXT4_IOC_RESIZE_FS, &blocks) })
        .map(drop)
}

/// Has a mounted file system wait for what is being written to it, write all that it has, and take nothing
/// more; or lets it go on. `mounted` is anything in it.
pub fn freeze_file_system(mounted: &impl AsFd, frozen: bool) -> Result<()> {
    const FIFREEZE: c_ulong = 0xC004_5877;
    const FITHAW: c_ulong = 0xC004_5878;
    let call = if frozen { FIFREEZE } else { FITHAW };
    // SAFETY: the kernel ignores the argument.
    check(unsafe { libc::ioctl(mounted.as_fd().as_raw_fd(), call, 0) }).map(drop)
}

/// Unlocks the other end of a terminal's master and opens it.
pub fn open_terminal_slave(master: &impl AsFd) -> Result<OwnedFd> {
    let master = master.as_fd().as_raw_fd();
    let unlocked: c_int = 0;
    // SAFETY: the kernel reads one int.
    check(unsafe { libc::ioctl(master, libc::TIOCSPTLCK, &unlocked) })?;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: takes its argument by value and returns a new descriptor, which nobody else owns.
    unsafe { Ok(OwnedFd::from_raw_fd(check(libc::ioctl(master, libc::TIOCGPTPEER, flags))?)) }
}

/// The number of a terminal: its name below /dev/pts.
pub fn terminal_number(master: &impl AsFd) -> Result<u32> {
    let mut number: libc::c_uint = 0;
    // SAFETY: the kernel writes one unsigned int.
    check(unsafe { libc::ioctl(master.as_fd().as_raw_fd(), libc::TIOCGPTN, &mut number) })?;
    Ok(number)
}

fn check(outcome: c_int) -> Result<c_int> {
    if outcome < 0 { Err(Error::last_os_error()) } else { Ok(outcome) }
}
