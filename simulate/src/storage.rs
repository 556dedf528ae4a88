//! `berth bench storage`: measures the disk performance of containers, and the time to create,
//! mount and snapshot volumes.
//!
//! The benchmark runs on a live cell with the ordinary clients: `docker`, `fio` and `berth`. The
//! same fio jobs run in berth containers, on the host and, for comparison, in containers of a
//! Docker Engine if one is given. Both endpoints need the image `fio` from `cargo xtask images`.
//!
//! Guarantees: every container and volume that the benchmark creates is removed at the end, even
//! after SIGINT or SIGTERM.

use crate::clock;
use crate::docker::{Docker, DockerError, stdout_of, with_cleanup};
use crate::percentiles::quantile;
use crate::report::BenchReport;
use berth_model::Demand;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::process::Command;

const BENCH: &str = "storage";
/// Each job's figure name, fio arguments and unit. Jobs measured in MiB/s use 1 MiB blocks, so
/// their IOPS equal their MiB/s.
const JOBS: [(&str, &[&str], &str); 5] = [
    ("read_mib_per_second", &["--rw=read", "--bs=1M"], "MiB/s"),
    ("write_mib_per_second", &["--rw=write", "--bs=1M"], "MiB/s"),
    ("random_read_iops", &["--rw=randread", "--bs=4k", "--iodepth=32"], "1/s"),
    ("random_write_iops", &["--rw=randwrite", "--bs=4k", "--iodepth=32"], "1/s"),
    ("synced_write_iops", &["--rw=write", "--bs=4k", "--fdatasync=1"], "1/s"),
];
const HOST: &str = "host";
/// Mount point of the volume in a container.
const MOUNT_POINT: &str = "/volume";
/// Number of timed `docker run` invocations with a volume. The same number is timed without a
/// volume.
const STARTS: usize = 10;
/// Number of snapshots taken of a volume while it is mounted, and again while it is idle.
const SNAPSHOTS: usize = 20;

#[derive(Clone, Debug)]
pub struct Options {
    /// The cell's Docker endpoint. `None` uses the default of the `docker` client.
    pub docker: Option<String>,
    /// The address of a Docker Engine to compare with.
    pub engine: Option<String>,
    /// The directory in which the host's own disk performance is measured.
    pub directory: PathBuf,
    pub volumes: u32,
    /// Duration of each fio job.
    pub seconds: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error("cannot parse the output of fio")]
    Fio(#[source] serde_json::Error),
    #[error("cannot create a directory in {0}")]
    Directory(PathBuf, #[source] std::io::Error),
}

/// Runs the benchmark. `berth` is the path of the CLI, which finds the cell through its
/// environment.
pub async fn run(options: &Options, berth: &Path) -> Result<BenchReport, StorageError> {
    let cell = Docker::new(options.docker.clone());
    let engine = options.engine.clone().map(|host| Docker::new(Some(host)));
    let work = measure(options, berth, &cell, engine.as_ref());
    with_cleanup(std::iter::once(&cell).chain(&engine), work).await
}

async fn measure(
    options: &Options,
    berth: &Path,
    cell: &Docker,
    engine: Option<&Docker>,
) -> Result<BenchReport, StorageError> {
    let about = format!(
        "fio with direct IO on 256 MiB, {} s per job, run sequentially; times include starting \
         the `docker` and `berth` clients; host jobs run in {}",
        options.seconds,
        options.directory.display()
    );
    let mut report = BenchReport::new(BENCH, about);
    disks(&mut report, options, cell, engine).await?;
    volumes(&mut report, cell, options.volumes).await?;
    starts(&mut report, cell).await?;
    snapshots(&mut report, cell, berth).await?;
    Ok(report)
}

async fn disks(
    report: &mut BenchReport,
    options: &Options,
    cell: &Docker,
    engine: Option<&Docker>,
) -> Result<(), StorageError> {
    let Options { directory, seconds, .. } = options;
    let folder = tempfile::Builder::new().prefix("berth-bench-").tempdir_in(directory);
    let folder = folder.map_err(|error| StorageError::Directory(directory.clone(), error))?;
    let output = stdout_of(Command::new("fio").args(jobs(folder.path(), *seconds))).await?;
    let host = speeds(&output)?;
    let mut results = vec![(HOST, host)];
    let ours = (cell, ["own-disk", "volume"]);
    let others = engine.map(|engine| (engine, ["engine-overlay", "engine-volume"]));
    for (docker, [disk_stall, volume]) in std::iter::once(ours).chain(others) {
        results.push((disk_stall, docker.disk(&[], "/var/tmp", *seconds).await?));
        let mount = docker.mount();
        results.push((volume, docker.disk(&["-v", &mount], MOUNT_POINT, *seconds).await?));
    }
    let shared = cell.name("shared");
    cell.run(&["volume", "create", "-o", "Shared=true", &shared]).await?;
    let mount = format!("{shared}:{MOUNT_POINT}");
    results.push(("shared-volume", cell.disk(&["-v", &mount], MOUNT_POINT, *seconds).await?));
    for (case, speeds) in &results {
        for (((figure, _, unit), speed), host) in JOBS.into_iter().zip(speeds).zip(host) {
            report.figure(case, figure, *speed, unit);
            if *case != HOST {
                report.figure(case, format!("{figure}_of_host"), speed / host * 100.0, "percent");
            }
        }
    }
    let cases: Vec<String> = results.iter().map(|(case, _)| (*case).to_owned()).collect();
    let table = report.table(&cases, &JOBS.map(|(figure, _, _)| figure));
    report.note(&table);
    Ok(())
}

async fn volumes(report: &mut BenchReport, cell: &Docker, count: u32) -> Result<(), StorageError> {
    let (mut names, mut each) = (Vec::new(), Vec::new());
    for number in 1..=count {
        let name = cell.name(&number.to_string());
        let started = clock::now();
        cell.run(&["volume", "create", "-o", "Capacity=16MB", &name]).await?;
        each.push(since(started));
        names.push(name);
    }
    add_quantiles(report, "create", &each);
    first_starts(report, cell, &names).await
}

/// Measures how much longer a container takes to start when it is the first to mount a volume, so
/// that the host has to create the volume's disk. Starts with and without a volume alternate.
async fn first_starts(
    report: &mut BenchReport,
    cell: &Docker,
    volumes: &[String],
) -> Result<(), StorageError> {
    let mut each = Vec::new();
    for volumes in volumes.chunks(Demand::DISKS_MAX) {
        let mounts: Vec<String> = volumes.iter().map(|name| format!("{name}:/{name}")).collect();
        let flags: Vec<&str> = mounts.iter().flat_map(|mount| ["-v", mount.as_str()]).collect();
        let without = cell.start(&[]).await?;
        each.push((cell.start(&flags).await? - without) / volumes.len() as f64);
    }
    add_quantiles(report, "first-start", &each);
    Ok(())
}

/// Measures the duration of `docker run` with and without a volume. The two variants alternate, so
/// that other load on the machine affects both alike.
async fn starts(report: &mut BenchReport, cell: &Docker) -> Result<(), StorageError> {
    let volume = cell.mount();
    let with: [&str; 2] = ["-v", &volume];
    let mut each = [Vec::new(), Vec::new()];
    for _ in 0..STARTS {
        for (flags, each) in [&with[..0], &with].into_iter().zip(&mut each) {
            each.push(cell.start(flags).await?);
        }
    }
    let [without, with] = each.map(|each| quantile(&each, 500).unwrap_or_default());
    report.figure("run", "without_ms", without, "ms");
    report.figure("run", "with_volume_ms", with, "ms");
    report.figure("run", "volume_costs_ms", with - without, "ms");
    Ok(())
}

async fn snapshots(
    report: &mut BenchReport,
    cell: &Docker,
    berth: &Path,
) -> Result<(), StorageError> {
    let (volume, user) = (cell.name("kept"), cell.name("user"));
    let mount = format!("{volume}:{MOUNT_POINT}");
    cell.run(&["volume", "create", "-o", "Capacity=64MB", &volume]).await?;
    cell.run(&["run", "-d", "--name", &user, "-v", &mount, "fio", "sleep", "infinity"]).await?;
    for state in ["mounted", "idle"] {
        let mut each = Vec::new();
        for number in 1..=SNAPSHOTS {
            let name = format!("{state}-{number}");
            let started = clock::now();
            stdout_of(Command::new(berth).args(["volume", "snapshot", &volume, &name])).await?;
            each.push(since(started));
        }
        add_quantiles(report, &format!("snapshot-{state}"), &each);
        if state == "mounted" {
            cell.run(&["rm", "-f", &user]).await?;
        }
    }
    Ok(())
}

fn since(started: Instant) -> f64 {
    clock::milliseconds(started.elapsed())
}

fn add_quantiles(report: &mut BenchReport, case: &str, each: &[f64]) {
    for (figure, permille) in [("p50_ms", 500), ("p99_ms", 990)] {
        if let Some(value) = quantile(each, permille) {
            report.figure(case, figure, value, "ms");
        }
    }
}

impl Docker {
    /// Returns the `-v` argument for fio's volume, which is created on first use.
    fn mount(&self) -> String {
        format!("{}:{MOUNT_POINT}", self.name("data"))
    }

    async fn run_fio_image(&self, flags: &[&str], command: &[&str]) -> Result<String, DockerError> {
        let name = self.name("run");
        let run = ["run", "--rm", "--name", &name];
        self.run(&[&run[..], flags, &["fio"], command].concat()).await
    }

    /// Returns the duration of `docker run ... true` in milliseconds.
    async fn start(&self, flags: &[&str]) -> Result<f64, DockerError> {
        let started = clock::now();
        self.run_fio_image(flags, &["true"]).await?;
        Ok(since(started))
    }

    async fn disk(
        &self,
        flags: &[&str],
        directory: &str,
        seconds: u32,
    ) -> Result<Speeds, StorageError> {
        let jobs = jobs(Path::new(directory), seconds);
        let command = std::iter::once("fio").chain(jobs.iter().map(String::as_str));
        speeds(&self.run_fio_image(flags, &command.collect::<Vec<&str>>()).await?)
    }
}

/// Returns the fio arguments. All jobs share one file that is fully written beforehand, so that no
/// job measures the growth of the disk image.
fn jobs(directory: &Path, seconds: u32) -> Vec<String> {
    let shared = [
        "--output-format=json",
        "--name=global",
        "--size=256M",
        "--overwrite=1",
        "--ioengine=libaio",
        "--direct=1",
        "--time_based",
    ];
    let mut words: Vec<String> = shared.map(str::to_owned).into();
    words.push(format!("--runtime={seconds}"));
    words.push(format!("--directory={}", directory.display()));
    // `--filename` must follow `--directory`, because fio resolves it against the directory set so
    // far.
    words.push("--filename=fio".to_owned());
    for (figure, flags, _) in JOBS {
        words.extend([format!("--name={figure}"), "--stonewall".to_owned()]);
        words.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }
    words
}

/// One result for each of [`JOBS`], in that job's unit.
type Speeds = [f64; JOBS.len()];

fn speeds(output: &str) -> Result<Speeds, StorageError> {
    #[derive(Deserialize)]
    struct FioOutput {
        jobs: [Job; JOBS.len()],
    }
    #[derive(Deserialize)]
    struct Job {
        read: Transfers,
        write: Transfers,
    }
    #[derive(Deserialize)]
    struct Transfers {
        iops: f64,
    }
    // Skip any warnings that fio printed before its JSON output.
    let json = output.find('{').map_or(output, |at| &output[at..]);
    let answer: FioOutput = serde_json::from_str(json).map_err(StorageError::Fio)?;
    Ok(answer.jobs.map(|job| job.read.iops + job.write.iops))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fio_output_is_parsed_into_one_figure_per_job() {
        let job = |read: u32, write: u32| {
            format!(r#"{{"read":{{"iops":{read}.5,"bw":7}},"write":{{"iops":{write}}}}}"#)
        };
        let jobs = [job(1, 0), job(0, 2), job(3, 0), job(0, 4), job(0, 5)];
        let output = |jobs: &[String]| {
            format!("fio: a warning\n{{\"fio version\":\"3.33\",\"jobs\":[{}]}}\n", jobs.join(","))
        };
        assert_eq!(speeds(&output(&jobs)).unwrap(), [1.5, 2.5, 3.5, 4.5, 5.5]);
        assert!(matches!(speeds(&output(&jobs[..4])), Err(StorageError::Fio(_))));
        assert!(matches!(speeds("no disk"), Err(StorageError::Fio(_))));
    }

    #[test]
    fn fio_jobs_run_sequentially_in_one_directory() {
        let words = jobs(Path::new("/volume"), 10);
        assert_eq!(words.iter().filter(|word| *word == "--stonewall").count(), JOBS.len());
        let at = |wanted: &str| words.iter().position(|word| word == wanted).unwrap();
        assert!(at("--directory=/volume") < at("--name=read_mib_per_second"));
    }
}
