//! A Prometheus server with the configuration that `berth monitoring config` prints for a cell.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::cell::Cell;
use crate::{command_line, from_environment};

/// The server is killed on drop.
pub struct Prometheus {
    child: Child,
    address: String,
    /// Contains `prometheus.yml`, the rules and the monitor certificate.
    pub directory: PathBuf,
}

impl Prometheus {
    pub fn start(cell: &Cell, port: u16) -> Prometheus {
        let directory = cell.state.path().join("prometheus");
        let target = format!("--directory={}", directory.display());
        let text = command_line::ok(cell, 1, &["monitoring", "config", "--interval=1s", &target]);
        let (file, address) = (directory.join("prometheus.yml"), format!("127.0.0.1:{port}"));
        std::fs::write(&file, text).expect("the configuration is written");
        let log = std::fs::File::create(directory.join("log")).expect("a log file");
        let child = Command::new(from_environment("PROMETHEUS"))
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", directory.join("data").display()))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("PROMETHEUS names prometheus");
        Prometheus { child, address, directory }
    }

    /// Requests a path below `/api/v1` and returns the `data` member of the response.
    pub fn get(&self, path: &str, parameter: &str) -> Result<Value, String> {
        let output = Command::new("curl")
            .args(["--silent", "--show-error", "--max-time", "5", "--get"])
            .args(["--data-urlencode", parameter])
            .arg(format!("http://{}/api/v1/{path}", self.address))
            .output()
            .map_err(|error| format!("curl: {error}"))?;
        let mut answer: Value = serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("{error}: {}", String::from_utf8_lossy(&output.stderr)))?;
        if answer["status"] == "success" {
            Ok(answer["data"].take())
        } else {
            Err(answer.to_string())
        }
    }

    /// Returns the series of an instant query. An empty result is an error.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>, String> {
        let data = self.get("query", &format!("query={expression}"))?;
        let series = data["result"].as_array().filter(|series| !series.is_empty());
        series.cloned().ok_or_else(|| format!("{expression} selects nothing"))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot stop Prometheus: {error}");
        }
    }
}
