//! Fills a new qcow2 disk through `qemu-nbd`, so that the data is written only once.

use super::nbd::NbdClient;
use super::{delta, disk_copies, program, volumes};
use crate::LaunchError;
use berth_model::Bytes;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

const PROGRAM: &str = "qemu-nbd";
const CONNECT_RETRY: Duration = Duration::from_millis(5);

/// A disk that reads as zeros wherever it is not written. The server exits when its client is gone.
pub struct DiskWriter {
    client: NbdClient<UnixStream>,
    server: Child,
    path: PathBuf,
    has_failed: bool,
}

impl DiskWriter {
    /// Creates the disk. If `path` exists, it is the copy of a volume's disk, and keeps its snapshots.
    pub async fn create(
        image_tool: &Path,
        path: &Path,
        size: Bytes,
    ) -> Result<DiskWriter, LaunchError> {
        let (file, disk) = (path.to_string_lossy(), volumes::without_backing_file(path, true));
        let size = size.0.to_string();
        let arguments = if delta::exists(path).await? {
            disk_copies::keep_only_snapshots(image_tool, path).await?;
            ["resize", "-q", "--shrink", &disk, &size]
        } else {
            ["create", "-q", "-fqcow2", &file, &size]
        };
        let created = program::output(image_tool, "qemu-utils", arguments).await;
        created.map_err(|error| delta::detect_datastore_full(error, path))?;
        let sibling = image_tool.with_file_name(PROGRAM);
        let program = if sibling.is_file() { &sibling } else { Path::new(PROGRAM) };
        let (client, server) =
            serve(program, &disk).await.map_err(LaunchError::io("run", program))?;
        Ok(DiskWriter { client, server, path: path.to_owned(), has_failed: false })
    }

    pub async fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), LaunchError> {
        let written = self.client.write(offset, data).await;
        self.has_failed |= written.is_err();
        written.map_err(LaunchError::io("write", &self.path))
    }

    pub const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Completes the file. The caller must sync it.
    pub async fn finish(self) -> Result<(), LaunchError> {
        let DiskWriter { mut client, server, path, .. } = self;
        let finish = async {
            client.flush().await?;
            drop(client);
            exit_of(server).await
        };
        finish.await.map_err(LaunchError::io("write", &path))
    }
}

async fn serve(program: &Path, disk: &str) -> io::Result<(NbdClient<UnixStream>, Child)> {
    let private = std::fs::Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().permissions(private).tempdir()?;
    let (socket, mut command) = (directory.path().join("nbd"), Command::new(program));
    // qcow2 would sync before each new table. An incomplete file is never used, so one sync is enough.
    command.args(["--cache=unsafe", "--socket"]).arg(&socket).arg(disk).kill_on_drop(true);
    let mut server = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    while server.try_wait()?.is_none() {
        if let Ok(stream) = UnixStream::connect(&socket).await {
            match NbdClient::open(stream, "", None).await {
                Ok(client) => return Ok((client, server)),
                Err(_) => server.start_kill()?,
            }
        }
        tokio::time::sleep(CONNECT_RETRY).await;
    }
    exit_of(server).await.and(Err(io::ErrorKind::UnexpectedEof.into()))
}

async fn exit_of(server: Child) -> io::Result<()> {
    let output = server.wait_with_output().await?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "{}: {}",
            output.status,
            program::last_lines(&output.stderr, 3)
        ))),
    }
}
