//! Guest operations: work that the agent performs on the container's files, in a separate process.
//!
//! The process joins the container's pid namespace, so it ends with the container. It does not join
//! the container's cgroup, so a container that is frozen or at its limits can still be inspected.
//! Data passes through stdin and stdout.
//!
//! Guarantees: no path resolves outside the container. A failure is either reported before any
//! output, or ends the process with a message on stderr and a non-zero exit code.

mod accept;
mod changes;
mod connect;
mod export;
mod files;
mod forward;
mod pack;
mod processes;
mod unpack;

use crate::error::{AgentError, ErrorContext as _, os_error_text};
use crate::{container::ChildFds, container::child_report, syscalls};
use berth_model::container::guest_operation::{GuestOperation, PathInfo};
use berth_model::files::FilesOperation;
use berth_model::guest::StartFailure;
use berth_wire::codec;
pub use files::{rebase as rebase_files, recover as recover_files};
use rustix::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::fs::File;
use std::io::{Error, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
pub use unpack::Properties;

/// The [`StartFailure`] code for a path that does not exist.
const MISSING: u8 = 127;
const FAILED: u8 = 126;

/// Performs the operation and exits the process. `copies` are the paths of the uploaded (pushed)
/// files that the container has mounted as read-only copies.
pub fn run(
    operation: GuestOperation,
    main: &OwnedFd,
    copies: &[String],
    socket: Option<&UnixListener>,
    fds: ChildFds,
) -> ! {
    let prepared = connect(main, socket, &fds).map_err(StartFailure::from).and_then(|()| {
        syscalls::reset_signals();
        prepare(operation, main, copies.to_vec(), socket)
    });
    let work = match prepared {
        Ok(work) => work,
        Err(failure) => {
            child_report::send_failed(&fds.reports, &failure);
            syscalls::exit_now(1);
        }
    };
    if child_report::send_ready(&fds.reports).is_err() {
        syscalls::exit_now(1);
    }
    // A guest operation never calls `execve`, which would close the report socket. Close the socket
    // explicitly, so that the agent sees that the operation has started.
    drop(fds.reports);
    let code = match work() {
        Ok(()) => 0,
        Err(error) => {
            // A failure to write the error message is ignored: the reader of stderr may have
            // disconnected.
            let _ = std::io::stderr().write_all(error.text().as_bytes());
            1
        }
    };
    syscalls::exit_now(code)
}

type Work = Box<dyn FnOnce() -> Result<(), AgentError>>;

fn connect(
    main: &OwnedFd,
    socket: Option<&UnixListener>,
    fds: &ChildFds,
) -> Result<(), AgentError> {
    let ends = fds.stdio.as_ref().ok_or_else(|| {
        AgentError::new(
            "a guest operation cannot have a \
         terminal",
        )
    })?;
    rustix::stdio::dup2_stdin(&ends[0]).during(|| "connect stdin")?;
    rustix::stdio::dup2_stdout(&ends[1]).during(|| "connect stdout")?;
    rustix::stdio::dup2_stderr(&ends[2]).during(|| "connect stderr")?;
    let mut keep_open = vec![main.as_raw_fd(), fds.reports.as_raw_fd()];
    keep_open.extend(socket.map(UnixListener::as_raw_fd));
    syscalls::close_all_but(&keep_open).during(|| "close the agent's descriptors")
}

/// Runs the steps that can fail before any output is written, and returns the remaining work.
fn prepare(
    operation: GuestOperation,
    main: &OwnedFd,
    copies: Vec<String>,
    socket: Option<&UnixListener>,
) -> Result<Work, StartFailure> {
    let enter = || syscalls::enter_namespaces(main).during(|| "enter the container's namespaces");
    match operation {
        // `Processes` and `Changes` run outside the container's namespaces.
        GuestOperation::Processes => {
            let found = processes::list(main)?;
            Ok(Box::new(move || write(&codec::encode(&found))))
        }
        GuestOperation::Changes => {
            let found = changes::list()?;
            Ok(Box::new(move || write(&codec::encode(&found))))
        }
        GuestOperation::Look { path } => {
            enter()?;
            let found = stat_path(&absolute(&path))?;
            Ok(Box::new(move || write(&codec::encode(&found))))
        }
        GuestOperation::Pack { path } => {
            enter()?;
            let path = absolute(&path);
            stat_path(&path)?;
            let name = last_component(&path).into_bytes();
            Ok(Box::new(move || pack::pack(&path, name, unbuffered(rustix::stdio::stdout())?)))
        }
        GuestOperation::Connect { path } => {
            enter()?;
            let socket = connect::connect(&absolute(&path))?;
            Ok(Box::new(move || {
                connect::relay(
                    socket,
                    unbuffered(rustix::stdio::stdin())?,
                    unbuffered(rustix::stdio::stdout())?,
                )
            }))
        }
        GuestOperation::Accept { .. } => {
            enter()?;
            let socket =
                socket.ok_or_else(|| AgentError::new("the container has no Docker socket"))?;
            let socket = socket.try_clone().during(|| "duplicate the socket")?;
            let (input, out) =
                (unbuffered(rustix::stdio::stdin())?, unbuffered(rustix::stdio::stdout())?);
            Ok(Box::new(move || {
                accept::relay_one(&socket, input, out).during(|| "relay the Docker socket")
            }))
        }
        GuestOperation::Files(operation) => {
            // The volume and the copies are mounted outside the container's namespaces, but live
            // mounts exist only inside them.
            if operation == FilesOperation::NotifyWatchers {
                enter()?;
            }
            Ok(Box::new(move || {
                let (input, out) =
                    (unbuffered(rustix::stdio::stdin())?, unbuffered(rustix::stdio::stdout())?);
                files::run(operation, &copies, input, out)
            }))
        }
        // `Export` and `PackChanges` run outside the container's namespaces.
        GuestOperation::Export => pack_tree(crate::root::ROOT, export::ExportScope::All),
        GuestOperation::PackChanges => pack_tree(crate::root::UPPER, export::ExportScope::Changes),
        GuestOperation::Unpack { path, keep_kinds, owner } => {
            enter()?;
            let (path, rules) = prepare_unpack(&path, keep_kinds, owner)?;
            Ok(Box::new(move || unpack::unpack(unbuffered(rustix::stdio::stdin())?, &path, &rules)))
        }
        GuestOperation::UnpackOffline { path, keep_kinds, owner, mounts } => {
            enter()?;
            let (path, rules) = prepare_unpack(&path, keep_kinds, owner)?;
            Ok(Box::new(move || {
                let input = unbuffered(rustix::stdio::stdin())?;
                write(&forward::unpack(input, &path, &rules, &mounts)?)
            }))
        }
    }
}

fn prepare_unpack(
    path: &str,
    keep_kinds: bool,
    owner: Option<String>,
) -> Result<(PathBuf, unpack::UnpackOptions), StartFailure> {
    let path = absolute(path);
    if !std::fs::metadata(&path).map_err(|error| lstat_failure(&path, &error))?.is_dir() {
        let text = "extraction point is not a directory".to_string();
        return Err(StartFailure { code: FAILED, text });
    }
    let owner = owner.map(|user| crate::account::look_up(&user, &[])).transpose();
    let owner = owner.map_err(|text| StartFailure { code: FAILED, text })?;
    let owner = owner.map(|account| (account.uid, account.gid));
    Ok((path, unpack::UnpackOptions { keep_kinds, owner }))
}

fn pack_tree(root: &'static str, scope: export::ExportScope) -> Result<Work, StartFailure> {
    Ok(Box::new(move || export::pack(Path::new(root), scope, unbuffered(rustix::stdio::stdout())?)))
}

/// Duplicates a stdio descriptor as a `File`, to bypass the standard library's line buffering.
fn unbuffered(end: BorrowedFd<'_>) -> Result<File, AgentError> {
    end.try_clone_to_owned().map(File::from).during(|| "duplicate stdio")
}

fn write(bytes: &[u8]) -> Result<(), AgentError> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).during(|| "write the response")
}

/// Makes `path` absolute, relative to the container's root. A trailing slash or dot is preserved,
/// because it causes a symlink to be followed.
fn absolute(path: &str) -> PathBuf {
    PathBuf::from(format!("/{}", path.trim_start_matches('/')))
}

fn lstat_failure(path: &Path, error: &Error) -> StartFailure {
    let code = if error.kind() == ErrorKind::NotFound { MISSING } else { FAILED };
    StartFailure { code, text: format!("lstat {}: {}", path.display(), os_error_text(error)) }
}

fn stat_path(path: &Path) -> Result<PathInfo, StartFailure> {
    let found = std::fs::symlink_metadata(path).map_err(|error| lstat_failure(path, &error))?;
    let link_target = if found.is_symlink() { resolve_link(path) } else { String::new() };
    Ok(PathInfo {
        name: last_component(path),
        size: found.size(),
        mode: found.mode(),
        modified: (found.mtime(), u32::try_from(found.mtime_nsec()).unwrap_or(0)),
        link_target,
    })
}

/// Resolves a symlink. For a dangling link, returns the path that its target would have.
fn resolve_link(link: &Path) -> String {
    let end = std::fs::canonicalize(link).or_else(|_| {
        let next = std::fs::read_link(link)?;
        Ok::<_, Error>(link.parent().unwrap_or(Path::new("/")).join(next))
    });
    end.map(|end| end.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Returns Docker's name for the top entry of an archive: the last path component, `/` for the
/// root, or `.` for a path that ends in a dot.
fn last_component(path: &Path) -> String {
    let text = path.to_string_lossy();
    match text.trim_end_matches('/').rsplit('/').next() {
        None | Some("") => "/".to_string(),
        Some(part) => part.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_through_regular_file_is_not_reported_as_missing() {
        let file = std::env::current_exe().unwrap();
        let failure = stat_path(&file.join("below")).unwrap_err();
        assert_eq!(failure.code, FAILED);
        assert!(failure.text.ends_with("not a directory"), "{}", failure.text);
        assert_eq!(stat_path(&file.with_file_name("absent")).unwrap_err().code, MISSING);
    }

    #[test]
    fn archive_root_is_named_after_last_path_component() {
        for (path, expected) in
            [("/", "/"), ("a/b/", "b"), ("/a/.", "."), ("//etc/passwd", "passwd")]
        {
            assert_eq!(last_component(&absolute(path)), expected, "{path}");
        }
    }
}
