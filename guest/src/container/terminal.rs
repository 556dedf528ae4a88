//! Allocates a process's terminal from the container's own /dev/pts.

use super::{ChildFds, child_report};
use crate::error::{AgentError, ErrorContext as _};
use crate::syscalls;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Mode, OFlags, open};
use rustix::termios::{Winsize, tcsetwinsize};

/// Allocates a terminal, sends its master to the agent and returns its slave. With `console`, the
/// slave is also bound to /dev/console, as Docker does for the main process.
pub fn make(fds: &ChildFds, rows: u16, columns: u16, console: bool) -> Result<OwnedFd, AgentError> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let master = open("/dev/pts/ptmx", flags, Mode::empty()).during(|| "open /dev/pts/ptmx")?;
    let slave = syscalls::open_terminal_slave(&master).during(|| "open the terminal")?;
    resize(&slave, rows, columns);
    if console {
        let number = syscalls::terminal_number(&master).during(|| "get the terminal's number")?;
        super::mounts::bind_file(&format!("/dev/pts/{number}"), "/dev/console")?;
    }
    child_report::send_terminal(&fds.reports, master.as_fd())?;
    Ok(slave)
}

/// Sets the terminal size, which makes the kernel send SIGWINCH to the foreground process. A size
/// of 0x0 is ignored.
pub fn resize(terminal: &impl AsFd, rows: u16, columns: u16) {
    if rows == 0 && columns == 0 {
        return;
    }
    let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    if let Err(error) = tcsetwinsize(terminal, size) {
        crate::power::log_to_console(&format!("resize the terminal to {rows} rows: {error}"));
    }
}
