//! `berth bench network`: measures throughput and latency between containers, to external machines
//! and through published ports, and the time to create and remove networks.
//!
//! The benchmark runs on a live cell with the ordinary clients: `docker`, `qperf` and `berth`. Each
//! pair of hosts represents one frame transport. If a Docker Engine is given, the same tests run on
//! it for comparison. Both endpoints need the image `qperf` from `cargo xtask images`.
//!
//! Guarantees: every container, network and rule that the benchmark creates is removed at the end,
//! even after SIGINT or SIGTERM.

use crate::clock;
use crate::docker::{Docker, DockerError, stdout_of, with_cleanup};
use crate::percentiles::quantile;
use crate::report::BenchReport;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use tokio::process::Command;

const BENCH: &str = "network";
/// Each entry has the figure's name and unit, the qperf test, the qperf output field, and the
/// divisor that converts the field to the unit.
const TESTS: [(&str, &str, &str, &str, f64); 4] = [
    ("tcp_mib_per_second", "MiB/s", "tcp_bw", "bw", 1_048_576.0),
    ("udp_mib_per_second", "MiB/s", "udp_bw", "recv_bw", 1_048_576.0),
    ("tcp_latency_us", "us", "tcp_lat", "latency", 1_000.0),
    ("udp_latency_us", "us", "udp_lat", "latency", 1_000.0),
];
/// One result for each of [`TESTS`], in that test's unit.
type Speeds = [f64; TESTS.len()];

/// The qperf control port for the tests on berth. Test data uses the next port. The comparison
/// tests on Docker Engine use `ENGINE_PORT`, because that engine may run on the same machine.
pub const PORT: u16 = 19765;
const ENGINE_PORT: u16 = 19767;
/// UDP datagram size in bytes, small enough for a single frame on every network.
const DATAGRAM_BYTES: &str = "1300";

#[derive(Clone, Debug)]
pub struct Options {
    /// The cell's Docker endpoint. `None` uses the default of the `docker` client.
    pub docker: Option<String>,
    /// The address of a Docker Engine to compare with.
    pub engine: Option<String>,
    pub pairs: Vec<Pair>,
    /// Address of the host through which published ports are tested.
    pub at: String,
    /// Address of the Docker Engine's machine, for testing its published ports.
    pub engine_at: String,
    /// An external machine on which `qperf` listens at [`PORT`].
    pub outside: Option<String>,
    /// Number of networks to create and remove.
    pub networks: u32,
    /// Duration of each qperf test.
    pub seconds: u32,
}

/// Two hosts, and the name prefix of the benchmark cases measured between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    pub name: String,
    pub hosts: [String; 2],
}

#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error("cannot parse the output of qperf: {0}")]
    Qperf(String),
}

/// Runs the benchmark. `berth` is the path of the CLI, which finds the cell through its
/// environment.
pub async fn run(options: &Options, berth: &Path) -> Result<BenchReport, NetworkError> {
    let cell = Docker::new(options.docker.clone());
    let engine = options.engine.clone().map(|host| Docker::new(Some(host)));
    let rules = Rules { berth, created: Mutex::default() };
    let work = measure(options, &rules, &cell, engine.as_ref());
    let outcome = with_cleanup(std::iter::once(&cell).chain(&engine), work).await;
    if let Err(error) = rules.remove().await {
        tracing::warn!(%error, "cannot remove the benchmark's placement rules");
    }
    outcome
}

async fn measure(
    options: &Options,
    rules: &Rules<'_>,
    cell: &Docker,
    engine: Option<&Docker>,
) -> Result<BenchReport, NetworkError> {
    let Options { at, engine_at, outside, seconds, networks, .. } = options;
    let about = format!(
        "qperf, {seconds} s per test, run sequentially; UDP datagrams of {DATAGRAM_BYTES} bytes; ports \
         at {at}; times include starting the `docker` client"
    );
    let mut report = BenchReport::new(BENCH, about);
    let mut cases = Vec::new();
    let engine = match engine {
        Some(docker) => {
            let server = Server::start(docker, ENGINE_PORT, &[], *seconds).await?;
            let results = NetworkResults {
                bridge: server.measure_on_network(&[]).await?,
                outside: server.outside(&[], outside.as_deref()).await?,
                published: server.measure_published(engine_at).await?,
            };
            server.end().await?;
            Some(results)
        }
        None => None,
    };
    if let Some(NetworkResults { bridge, outside, published }) = &engine {
        cases.push(("engine-bridge".to_owned(), *bridge, None));
        cases.extend(outside.map(|speeds| ("engine-outside".to_owned(), speeds, None)));
        cases.push(("engine-published".to_owned(), *published, None));
    }
    for Pair { name, hosts } in &options.pairs {
        let [near, far] = [rules.pin(cell, &hosts[0]).await?, rules.pin(cell, &hosts[1]).await?];
        let server = Server::start(cell, PORT, &["-l", &near], *seconds).await?;
        let bridge = engine.as_ref().map(|engine| engine.bridge);
        for (case, label) in [("same-host", &near), ("two-hosts", &far)] {
            let speeds = server.measure_on_network(&["-l", label]).await?;
            cases.push((format!("{name}-{case}"), speeds, bridge));
        }
        if let Some(speeds) = server.outside(&["-l", &near], outside.as_deref()).await? {
            let baseline = engine.as_ref().and_then(|engine| engine.outside);
            cases.push((format!("{name}-outside"), speeds, baseline));
        }
        let published = engine.as_ref().map(|engine| engine.published);
        cases.push((format!("{name}-published"), server.measure_published(at).await?, published));
        server.end().await?;
    }
    for (case, speeds, baseline) in &cases {
        add_figures(&mut report, case, speeds, baseline.as_ref());
    }
    let names: Vec<String> = cases.into_iter().map(|(case, ..)| case).collect();
    let table = report.table(&names, &TESTS.map(|(figure, ..)| figure));
    report.note(&table);
    measure_create_and_remove(&mut report, cell, *networks).await?;
    Ok(report)
}

/// The results measured on the Docker Engine.
struct NetworkResults {
    bridge: Speeds,
    outside: Option<Speeds>,
    published: Speeds,
}

fn add_figures(report: &mut BenchReport, case: &str, speeds: &Speeds, baseline: Option<&Speeds>) {
    for (at, (figure, unit, ..)) in TESTS.into_iter().enumerate() {
        report.figure(case, figure, speeds[at], unit);
        if let Some(baseline) = baseline {
            let percent = speeds[at] / baseline[at] * 100.0;
            report.figure(case, format!("{figure}_of_engine"), percent, "percent");
        }
    }
}

async fn measure_create_and_remove(
    report: &mut BenchReport,
    cell: &Docker,
    count: u32,
) -> Result<(), DockerError> {
    let names: Vec<String> = (1..=count).map(|number| cell.name(&number.to_string())).collect();
    for (verb, figure) in [("create", "create_p50_ms"), ("rm", "remove_p50_ms")] {
        let mut each = Vec::new();
        for name in &names {
            let started = clock::now();
            cell.run(&["network", verb, name]).await?;
            each.push(clock::milliseconds(started.elapsed()));
        }
        if let Some(median) = quantile(&each, 500) {
            report.figure("networks", figure, median, "ms");
        }
    }
    Ok(())
}

/// A container that runs a qperf server on a dedicated network.
struct Server<'a> {
    docker: &'a Docker,
    port: u16,
    seconds: u32,
}

impl<'a> Server<'a> {
    async fn start(
        docker: &'a Docker,
        port: u16,
        flags: &[&str],
        seconds: u32,
    ) -> Result<Server<'a>, DockerError> {
        let (name, network) = (docker.name("server"), docker.name("net"));
        docker.run(&["network", "create", &network]).await?;
        let listen = port.to_string();
        let ports = [format!("{port}:{port}"), format!("{0}:{0}", port + 1)];
        let datagrams = format!("{}/udp", ports[1]);
        let run = ["run", "-d", "--name", &name, "--network", &network];
        let publish = ["-p", &ports[0], "-p", &ports[1], "-p", &datagrams];
        let serve = ["qperf", "qperf", "-lp", &listen];
        docker.run(&[&run[..], &publish, flags, &serve].concat()).await?;
        Ok(Server { docker, port, seconds })
    }

    /// Runs the qperf tests from a client container on the server's network.
    async fn measure_on_network(&self, flags: &[&str]) -> Result<Speeds, NetworkError> {
        self.client(flags, &self.docker.name("server"), self.port).await
    }

    /// Runs the qperf tests from the local machine through the server's published ports.
    async fn measure_published(&self, address: &str) -> Result<Speeds, NetworkError> {
        speeds(&stdout_of(Command::new("qperf").args(self.client_args(address, self.port))).await?)
    }

    /// Runs the qperf tests from a client container on the server's network to the external qperf
    /// server, if there is one.
    async fn outside(
        &self,
        flags: &[&str],
        address: Option<&str>,
    ) -> Result<Option<Speeds>, NetworkError> {
        match address {
            Some(address) => self.client(flags, address, PORT).await.map(Some),
            None => Ok(None),
        }
    }

    async fn client(
        &self,
        flags: &[&str],
        server: &str,
        port: u16,
    ) -> Result<Speeds, NetworkError> {
        let (name, network) = (self.docker.name("client"), self.docker.name("net"));
        let client_args = self.client_args(server, port);
        let run = ["run", "--rm", "--name", &name, "--network", &network];
        let words: Vec<&str> = client_args.iter().map(String::as_str).collect();
        let ask = [&run[..], flags, &["qperf", "qperf"], &words].concat();
        speeds(&self.docker.run(&ask).await?)
    }

    /// Returns the qperf client arguments. The client waits for a server that is still starting.
    fn client_args(&self, server: &str, port: u16) -> Vec<String> {
        let (next, seconds) = (port + 1, self.seconds);
        let line = format!(
            "{server} -lp {port} -ip {next} -t {seconds} -ws 30 -uu tcp_bw tcp_lat udp_lat \
             -m {DATAGRAM_BYTES} udp_bw"
        );
        line.split(' ').map(str::to_owned).collect()
    }

    async fn end(self) -> Result<(), DockerError> {
        self.docker.run(&["rm", "-f", &self.docker.name("server")]).await?;
        self.docker.run(&["network", "rm", &self.docker.name("net")]).await.map(drop)
    }
}

/// Placement rules that pin labelled containers to a host.
struct Rules<'a> {
    berth: &'a Path,
    created: Mutex<Vec<String>>,
}

impl Rules<'_> {
    /// Returns the label that pins a container to `host`, creating the rule on first use.
    async fn pin(&self, cell: &Docker, host: &str) -> Result<String, DockerError> {
        let rule = cell.name(host);
        let label = format!("berth-bench={rule}");
        let is_new = {
            let mut created = self.created.lock().unwrap_or_else(PoisonError::into_inner);
            let is_new = !created.contains(&rule);
            created.extend(Some(rule.clone()).filter(|_| is_new));
            is_new
        };
        if is_new {
            let create = ["rule", "create", &rule, "--select", &label, "hosts", host];
            stdout_of(Command::new(self.berth).args(create)).await?;
        }
        Ok(label)
    }

    async fn remove(self) -> Result<(), DockerError> {
        for rule in self.created.into_inner().unwrap_or_else(PoisonError::into_inner) {
            stdout_of(Command::new(self.berth).args(["rule", "delete", &rule])).await?;
        }
        Ok(())
    }
}

/// Parses the output of `qperf -uu`: one line per test, followed by indented results.
fn speeds(output: &str) -> Result<Speeds, NetworkError> {
    let number = |test: &str, wanted: &str| -> Option<f64> {
        let mut lines = output.lines().skip_while(|line| line.strip_suffix(':') != Some(test));
        lines.next()?;
        let mut numbers = lines.take_while(|line| line.starts_with(' '));
        let value = numbers.find_map(|line| {
            let (name, value) = line.split_once('=')?;
            (name.trim() == wanted).then(|| value.trim())
        })?;
        value.split(' ').next()?.parse().ok()
    };
    let mut speeds = [0.0; TESTS.len()];
    for (speed, (_, _, test, wanted, units)) in speeds.iter_mut().zip(TESTS) {
        let value = number(test, wanted).filter(|value| *value > 0.0);
        *speed = value.ok_or_else(|| NetworkError::Qperf(output.trim().to_owned()))? / units;
    }
    Ok(speeds)
}

#[cfg(test)]
mod tests {
    use super::*;

    const QPERF_OUTPUT: &str = "tcp_bw:\n    bw  =  1048576 bytes/sec\ntcp_lat:\n    latency  =  23081 ns\n\
                        udp_lat:\n    latency  =  20292 ns\nudp_bw:\n    send_bw  =  4194304 bytes/sec\n\
                        \x20   recv_bw  =  2097152 bytes/sec\n";

    #[test]
    fn qperf_output_is_parsed_into_one_figure_per_test() {
        assert_eq!(speeds(QPERF_OUTPUT).unwrap(), [1.0, 2.0, 23.081, 20.292]);
        let malformed = [
            QPERF_OUTPUT.replace("recv_bw", "bw"),
            QPERF_OUTPUT.replace("udp_lat:", "lat:"),
            QPERF_OUTPUT.replace("2097152", "0"),
            "server: failed to connect".to_owned(),
        ];
        for output in malformed {
            assert!(matches!(speeds(&output), Err(NetworkError::Qperf(_))), "{output}");
        }
    }

    #[test]
    fn speeds_are_also_reported_as_percent_of_docker_engine_speeds() {
        let mut report = BenchReport::new(BENCH, String::new());
        add_figures(&mut report, "alone", &[1.0; 4], None);
        add_figures(&mut report, "beside", &[3.0; 4], Some(&[2.0; 4]));
        assert_eq!(report.value("alone", "tcp_latency_us_of_engine"), None);
        assert_eq!(report.value("beside", "tcp_latency_us"), Some(3.0));
        assert_eq!(report.value("beside", "tcp_latency_us_of_engine"), Some(150.0));
    }
}
