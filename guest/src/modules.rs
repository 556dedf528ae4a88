//! The kernel modules in the initramfs. A list file names one module file per line, in dependency
//! order.
//!
//! The files use memory, so each is deleted once it is loaded or known to be unneeded. All other
//! modules come from the host: see [`crate::modprobe`].

use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use std::fs::{self, File};

/// List of the modules that every guest loads at boot.
pub const BOOT: &str = "/modules/order";
/// Path of the file that lists the NFS client's modules. Under TCG, loading them takes a third of
/// the boot time, so only guests with an NFS volume load them.
pub const NFS: &str = "/modules/nfs";

pub fn load(list: &str) -> Result<(), AgentError> {
    consume(list, |path| {
        let file = File::open(path).during(|| format!("open {path}"))?;
        match rustix::system::finit_module(&file, c"", 0) {
            Err(rustix::io::Errno::EXIST) => log_to_console(&format!("module {path} is built in")),
            loaded => loaded.during(|| format!("load module {path}"))?,
        }
        Ok(())
    })
}

pub fn discard(list: &str) -> Result<(), AgentError> {
    consume(list, |_| Ok(()))
}

/// Calls `each` for every file in the list and deletes that file, then empties the list.
fn consume(list: &str, each: impl Fn(&str) -> Result<(), AgentError>) -> Result<(), AgentError> {
    let names = fs::read_to_string(list).during(|| format!("read {list}"))?;
    for name in names.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let path = format!("/modules/{name}");
        each(&path)?;
        fs::remove_file(&path).during(|| format!("remove {path}"))?;
    }
    fs::write(list, "").during(|| format!("empty {list}"))
}
