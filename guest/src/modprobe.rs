//! Loads kernel modules on demand. The files stay on the host, so they cost a guest neither memory
//! nor boot time.
//!
//! ```text
//!  kernel ── /sbin/modprobe NAME ──► this program ── datagram ──► agent ── ReadModule ──► node
//!                                     init_module ◄── datagram ── agent ◄── Module ───────┘
//! ```
//! A name that is not in the index fails immediately, without involving the agent, because the
//! agent itself may be blocked on this module request. Requests are retried, so a node restart or a
//! migration only delays them. The sockets are in the initramfs, out of the container's reach.

use crate::clock;
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use berth_model::guest::{MODULE_CHUNK_MAX, ModuleChunk, ModuleRequest};
use berth_wire::codec;
use rustix::io::Errno;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

/// The helper that the kernel runs to load a module: a symlink to the agent's executable.
pub const PROGRAM: &str = "/sbin/modprobe";
/// The socket on which the agent receives requests for kernel modules.
pub const RELAY: &str = "/run/modules";
/// The module index. Each line is `module NAME DEPENDENCY...` or `alias PATTERN NAME`. A pattern
/// may end in `*`.
const INDEX: &str = "/modules/index";
const RETRY: Duration = Duration::from_secs(3);
/// Timeout for fetching one chunk of a module file from the host.
const TIMEOUT_NS: u64 = 30_000_000_000;

/// Creates the modprobe symlink, which lets the kernel load modules on demand.
pub fn install() -> Result<(), AgentError> {
    fs::create_dir_all("/sbin")
        .and_then(|()| std::os::unix::fs::symlink("/init", PROGRAM))
        .during(|| format!("link {PROGRAM}"))
}

/// Returns the path of the socket on which the modprobe process `pid` receives chunks of a module
/// file.
pub fn socket_of(pid: u32) -> String {
    format!("{RELAY}.{pid}")
}

/// Loads the modules that match a name or alias, after their dependencies. Returns whether at least
/// one match is loaded.
pub fn load(name: &str) -> bool {
    let index = fs::read_to_string(INDEX).unwrap_or_default();
    let mut is_loaded = false;
    for module in resolve(&index, name) {
        match load_order(&index, module).into_iter().try_for_each(insert) {
            Ok(()) => is_loaded = true,
            Err(error) => log_to_console(&error.text()),
        }
    }
    is_loaded
}

/// Returns the modules that match a name or alias. Dashes and underscores are equivalent, and the
/// index uses underscores.
fn resolve<'a>(index: &'a str, name: &str) -> Vec<&'a str> {
    let name = name.replace('-', "_");
    let is_match = |pattern: &str| {
        pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
    };
    let modules = index.lines().filter_map(|line| {
        let mut words = line.split(' ');
        match (words.next()?, words.next()?) {
            ("module", module) if module == name => Some(module),
            ("alias", pattern) if is_match(pattern) => words.next(),
            _ => None,
        }
    });
    modules.collect()
}

/// Returns the module's dependencies followed by the module. The index lists all transitive
/// dependencies in load order.
fn load_order<'a>(index: &'a str, module: &'a str) -> Vec<&'a str> {
    let prefix = format!("module {module} ");
    let dependencies = index.lines().find_map(|line| line.strip_prefix(&prefix));
    dependencies.unwrap_or_default().split_whitespace().chain([module]).collect()
}

fn insert(module: &str) -> Result<(), AgentError> {
    let state = fs::read_to_string(format!("/sys/module/{module}/initstate"));
    if state.is_ok_and(|state| state.trim() == "live") {
        return Ok(());
    }
    // Set the conntrack hash table size, because the default, and with it the connection limit,
    // scales with the VM's memory.
    let parameters = if module == "nf_conntrack" { c"hashsize=16384" } else { c"" };
    match rustix::system::init_module(&fetch(module)?, parameters) {
        // ENODEV comes from a driver for hardware that the VM lacks. Dependent modules work without
        // it.
        Ok(()) | Err(Errno::EXIST | Errno::NODEV) => Ok(()),
        Err(error) => Err(error).during(|| format!("load module {module}")),
    }
}

fn fetch(module: &str) -> Result<Vec<u8>, AgentError> {
    let pid = std::process::id();
    let path = socket_of(pid);
    let socket = UnixDatagram::bind(Path::new(&path)).during(|| format!("bind {path}"))?;
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let request = ModuleRequest { pid, kernel, name: module.to_owned(), offset: 0 };
    let fetched = fetch_over(&socket, request);
    fs::remove_file(&path).during(|| format!("remove {path}"))?;
    fetched
}

fn fetch_over(socket: &UnixDatagram, mut request: ModuleRequest) -> Result<Vec<u8>, AgentError> {
    let context = format!("fetch module {} of kernel {}", request.name, request.kernel);
    socket.set_read_timeout(Some(RETRY)).during(|| &context)?;
    socket.set_write_timeout(Some(RETRY)).during(|| &context)?;
    let (mut file, mut buffer) = (Vec::new(), vec![0; MODULE_CHUNK_MAX + 1024]);
    let mut deadline = clock::uptime_ns() + TIMEOUT_NS;
    while clock::uptime_ns() < deadline {
        socket.send_to(&codec::encode(&request), RELAY).during(|| &context)?;
        // Skip chunks that answer an earlier request. Requests are retried, so duplicate responses
        // may arrive late.
        let mut answers = std::iter::from_fn(|| {
            let length = socket.recv(&mut buffer).ok()?;
            codec::decode::<ModuleChunk>(&buffer[..length], 2 * MODULE_CHUNK_MAX).ok()
        });
        let Some(chunk) = answers.find(|chunk| chunk.request == request) else { continue };
        if chunk.bytes.is_empty() {
            return Err(AgentError::new(format!("{context}: the host does not have it")));
        }
        file.extend(chunk.bytes);
        request.offset = file.len() as u64;
        if request.offset >= chunk.size {
            return Ok(file);
        }
        deadline = clock::uptime_ns() + TIMEOUT_NS;
    }
    Err(AgentError::new(format!("{context}: the node does not respond")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_aliases_resolve_in_dependency_order() {
        let index = "module loop\nalias block_major_7_* loop\nmodule nf_nat crc nf_conntrack\n\
                     alias crypto_aes aes_ti\nalias crypto_aes aesni\n";
        assert_eq!(resolve(index, "nf-nat"), ["nf_nat"]);
        assert_eq!(resolve(index, "block-major-7-3"), ["loop"]);
        assert_eq!(resolve(index, "crypto-aes"), ["aes_ti", "aesni"]);
        assert_eq!(resolve(index, "block-major-70-3"), [""; 0]);
        assert_eq!(load_order(index, "nf_nat"), ["crc", "nf_conntrack", "nf_nat"]);
        assert_eq!(load_order(index, "loop"), ["loop"]);
    }
}
