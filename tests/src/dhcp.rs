//! A DHCP server on the network that a cell's hosts share. It is `udhcpd` from the busybox image.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cell::Cell;
use crate::outside::Outside;
use crate::wait;

/// A `udhcpd` process, which is killed on drop.
pub struct DhcpServer {
    directory: tempfile::TempDir,
    process: Child,
}

impl DhcpServer {
    /// Starts a DHCP server on `machine` that leases `<network>.200` to `<network>.210` for one
    /// minute each. `network` is a prefix such as `10.7.0`, and `<network>.1` must be an address of
    /// `machine`.
    pub fn start(machine: &Outside, network: &str) -> DhcpServer {
        let directory = tempfile::tempdir().expect("a directory for the server");
        let path = |name: &str| directory.path().join(name);
        // The image's only layer stores the busybox binary under its first hard link name, `bin/[`.
        let unpack = "tar -xOf \"$0\" --wildcards '*.tar' | tar -xOf - 'bin/[' > \"$1\" && \
                      chmod 755 \"$1\"";
        let unpacked = Command::new("sh")
            .args(["-c", unpack])
            .args([Cell::image_archive("busybox"), path("busybox")])
            .status();
        assert!(
            unpacked.is_ok_and(|status| status.success()),
            "could not extract the program from the busybox image"
        );
        let config = format!(
            "interface eth0\nstart {network}.200\nend {network}.210\nlease_file leases\n\
             pidfile pid\noption subnet 255.255.255.0\noption router {network}.1\n\
             option lease 60\n"
        );
        fs::write(path("config"), config).expect("the directory is writable");
        fs::write(path("leases"), "").expect("the directory is writable");
        let process = machine
            .command(path("busybox"))
            .args(["udhcpd", "-f", "config"])
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(path("log")).expect("a log file"))
            .spawn()
            .expect("`ip` is on PATH");
        let server = DhcpServer { directory, process };
        server.await_log("started", 1);
        server
    }

    /// Waits until the server has logged a lease of `address` the given number of times.
    pub fn await_lease(&self, address: &str, times: usize) {
        self.await_log(&format!("sending ACK to {address}"), times);
    }

    fn await_log(&self, pattern: &str, times: usize) {
        wait::until(Duration::from_secs(120), &format!("the DHCP server logs `{pattern}`"), || {
            let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
            if log.matches(pattern).count() >= times { Ok(()) } else { Err(log) }
        });
    }
}

impl Drop for DhcpServer {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("the DHCP server could not be ended: {error}");
        }
    }
}
