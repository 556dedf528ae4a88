//! The child process that runs a `docker exec` command, from fork to `execve`.
//!
//! The container's processes can see the child as soon as it exists. The child therefore first
//! closes everything that it inherited from the agent, and cannot be inspected by those processes
//! until it has dropped to their privileges.

use super::{ChildFds, init};
use crate::error::ErrorContext as _;
use crate::{account, cgroup, syscalls};
use berth_model::guest::{ProcessSpec, StartFailure};
use rustix::fd::{AsRawFd as _, OwnedFd};
use rustix::process::{DumpableBehavior, set_dumpable_behavior, umask};

/// Executes the program in the namespaces of `main`. On failure, reports the error to the agent and
/// exits.
pub fn run(process: &ProcessSpec, main: &OwnedFd, fds: ChildFds) -> ! {
    init::launch(prepare(process, main, &fds), fds, false)
}

fn prepare(
    process: &ProcessSpec,
    main: &OwnedFd,
    fds: &ChildFds,
) -> Result<init::Program, StartFailure> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .during(|| "make the process non-dumpable")?;
    let mut keep_open = vec![main.as_raw_fd(), fds.reports.as_raw_fd()];
    keep_open.extend(fds.stdio.iter().flatten().map(|end| end.as_raw_fd()));
    syscalls::close_all_but(&keep_open).during(|| "close the agent's descriptors")?;
    cgroup::join()?;
    syscalls::enter_namespaces(main).during(|| "enter the container's namespaces")?;
    umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::setsid().during(|| "start a session")?;
    let account = account::look_up(&process.user, &process.groups)
        .map_err(|text| StartFailure { code: 126, text })?;
    init::connect_stdio(process, fds, &account, false)?;
    let directory = match process.working_directory.as_str() {
        "" => "/",
        directory => directory,
    };
    std::env::set_current_dir(directory).map_err(|error| StartFailure {
        code: if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 },
        text: format!(
            "chdir to cwd ({directory:?}) set in config.json failed: {}",
            crate::error::os_error_text(&error)
        ),
    })?;
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    init::become_program(process, &account, &hostname)
}
