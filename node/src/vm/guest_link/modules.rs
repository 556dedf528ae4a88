//! Serves the files of kernel modules to a guest. Requests are untrusted: they reach only
//! `<directory>/<kernel release>/<module>.ko`.

use super::{GuestLinkTask, WAITING_MAX};
use berth_model::guest::{HostToGuest, MODULE_CHUNK_MAX, ModuleChunk, ModuleRequest};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

impl GuestLinkTask {
    /// Sends the guest the requested part of a kernel module. Drops the request if many messages
    /// are already queued for the guest, so that a guest cannot fill the node's memory.
    pub(super) async fn serve_module(&mut self, request: Box<ModuleRequest>) {
        if self.waiting.len() >= WAITING_MAX / 2 {
            return;
        }
        let directory = self.modules.clone();
        let reading = tokio::task::spawn_blocking(move || chunk(directory.as_deref(), *request));
        if let Ok(chunk) = reading.await {
            self.waiting.push_back(HostToGuest::Module(Box::new(chunk)));
        }
    }
}

fn chunk(directory: Option<&Path>, request: ModuleRequest) -> ModuleChunk {
    let directory = directory.filter(|_| is_name(&request.kernel) && is_name(&request.name));
    let path = directory.map(|it| it.join(&request.kernel).join(format!("{}.ko", request.name)));
    let (size, bytes) = path.and_then(|path| read(&path, request.offset).ok()).unwrap_or_default();
    ModuleChunk { request, size, bytes }
}

fn read(path: &Path, offset: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let (size, mut bytes) = (file.metadata()?.len(), Vec::new());
    file.seek(SeekFrom::Start(offset))?;
    file.take(MODULE_CHUNK_MAX as u64).read_to_end(&mut bytes)?;
    Ok((size, bytes))
}

/// Returns whether `text` is a single path component other than `.` and `..`.
fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && !text.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_reads_modules_in_chunks_and_cannot_escape_directory() {
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("modules");
        std::fs::create_dir_all(directory.join("6.1")).unwrap();
        std::fs::write(directory.join("6.1/tun.ko"), vec![7; MODULE_CHUNK_MAX + 3]).unwrap();
        std::fs::write(top.path().join("secret.ko"), "x").unwrap();
        let check = |kernel: &str, name: &str, offset| {
            let request =
                ModuleRequest { pid: 9, kernel: kernel.into(), name: name.into(), offset };
            let chunk = chunk(Some(&directory), request);
            (chunk.size, chunk.bytes.len())
        };
        let chunk_size = MODULE_CHUNK_MAX as u64;
        assert_eq!(check("6.1", "tun", 0), (chunk_size + 3, MODULE_CHUNK_MAX));
        assert_eq!(check("6.1", "tun", chunk_size), (chunk_size + 3, 3));
        assert_eq!(check("6.1", "tun", u64::MAX).1, 0);
        let outside = top.path().to_str().unwrap();
        for (kernel, name) in
            [("6.2", "tun"), ("..", "secret"), ("6.1", "../../secret"), (outside, "secret")]
        {
            assert_eq!(check(kernel, name, 0), (0, 0), "{kernel} {name}");
        }
    }
}
