//! The kernel modules in the initramfs. A list names module files, one a line, each after its dependencies.
//!
//! The files take memory, so each is deleted once it is loaded or known not to be needed. All other modules come
//! from the host, see [`crate::modprobe`].

use crate::error::{AgentError, ErrorContext as _};
use crate::power::say;
use std::fs::{self, File};

/// Every guest loads these while it boots.
pub const BOOT: &str = "/modules/order";
/// The NFS client. Under TCG it takes a third of a boot, so only guests with an NFS volume load it.
pub const NFS: &str = "/modules/nfs";

pub fn load(list: &str) -> Result<(), AgentError> {
    consume(list, |path| {
        let file = File::open(path).during(|| format!("open {path}"))?;
        match rustix::system::finit_module(&file, c"", 0) {
            Err(rustix::io::Errno::EXIST) => say(&format!("module {path} is built in")),
            loaded => loaded.during(|| format!("load module {path}"))?,
        }
        Ok(())
    })
}

pub fn discard(list: &str) -> Result<(), AgentError> {
    consume(list, |_| Ok(()))
}

/// Calls `each` with every file of the list, deletes it, and leaves the list empty.
fn consume(list: &str, each: impl Fn(&str) -> Result<(), AgentError>) -> Result<(), AgentError> {
    let names = fs::read_to_string(list).during(|| format!("read {list}"))?;
    for name in names.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let path = format!("/modules/{name}");
        each(&path)?;
        fs::remove_file(&path).during(|| format!("remove {path}"))?;
    }
    fs::write(list, "").during(|| format!("empty {list}"))
}
