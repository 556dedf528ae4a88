//! Compares write performance through the network APIs of berth and etcd. Each runs three processes
//! on this machine and the same disk, and they are measured in turn.
//!
//! A berth write is a placement that is decided, committed and reserved. etcd stores the bytes of
//! the same request. Each case runs against berth, then etcd over JSON, then etcd over gRPC, while
//! the others are idle. berth is compared with the faster etcd result.

use super::super::phases::quantiles;
use super::super::placing::{Wave, WaveResults};
use super::super::{Options, PlaceError};
use super::client::{Client, PLACEMENTS};
use super::etcd::{self, Etcd, Put};
use super::servers::Servers;
use super::{bodies, grpc, item, load_generator};
use crate::checks::none_of;
use crate::report::BenchReport;
use std::path::Path;
use std::time::Duration;

const BENCH: &str = "etcd";
/// Labels of the three targets: berth, etcd over JSON and etcd over gRPC.
const BERTH: &str = "berth";
const JSON: &str = "etcd JSON";
const GRPC: &str = "etcd gRPC";
const REPLICAS: u32 = 3;
const HOSTS: u32 = 64;
/// Writes per request in the batch case. etcd accepts at most 128.
const BATCH: u32 = 64;
const IN_FLIGHT_MAX: u32 = 4000;
const FIGURES: [&str; 4] = ["writes_per_second", "p50_ms", "p99_ms", "server_us_per_write"];

/// Returns the cases as (name, writes per request, requests in flight, total writes).
fn cases(writes: u32) -> [(&'static str, u32, u32, u32); 5] {
    [
        ("in-flight-1", 1, 1, (writes / 20).max(1)),
        ("in-flight-64", 1, 64, writes / 2),
        ("in-flight-1000", 1, 1000, writes),
        ("in-flight-4000", 1, IN_FLIGHT_MAX, writes),
        ("batches-of-64", BATCH, 16, writes),
    ]
}

/// Runs the comparison of berth and etcd. `writes` is the number of writes in each of the
/// high-volume benchmark cases.
pub async fn run_bench(
    writes: u32,
    program: &Path,
    etcd: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    let options = Options {
        hosts: HOSTS,
        vms: cases(writes).iter().map(|(.., count)| count).sum(),
        replicas: REPLICAS,
        batch: BATCH,
        // Twice the maximum concurrency, because the client's connections to berth and to etcd are
        // open at the same time.
        in_flight: 2 * IN_FLIGHT_MAX,
        planners: 1,
        http: true,
        cells: 1,
        seed: 1,
    };
    let servers = Servers::start(options, program, directory).await?;
    let outcome = match Etcd::start(etcd, servers.directory(), u64::from(REPLICAS)).await {
        Ok(etcd) => {
            let outcome = steps(writes, &servers, &etcd).await;
            etcd.stop().await;
            outcome
        }
        Err(error) => Err(error),
    };
    servers.stop().await;
    outcome
}

async fn steps(writes: u32, servers: &Servers, etcd: &Etcd) -> Result<BenchReport, PlaceError> {
    let about = format!(
        "{REPLICAS} processes each of berth and etcd on this machine and disk, fsync on, no \
         tuning; HTTP/1.1 to each leader and gRPC to etcd's leader; client CPU is not counted; a \
         write is a committed placement in berth, and the same bytes stored under a key in etcd"
    );
    let mut report = BenchReport::new(BENCH, about);
    let (mut from, mut failures, mut rows) = (0, Vec::new(), Vec::new());
    for (case, batch, in_flight, count) in cases(writes) {
        let wave = Wave { from, to: from + count, batch, in_flight };
        from += count;
        let peer = etcd.leader().await?;
        let (json, native) =
            if batch == 1 { (etcd::PUT, grpc::PUT) } else { (etcd::TXN, grpc::TXN) };
        let runs = [
            (BERTH, servers.leader().await?, PLACEMENTS, bodies(wave)?),
            (JSON, peer, json, puts(wave, "json", etcd::body)?),
            (GRPC, peer, native, puts(wave, "grpc", grpc::body)?),
        ];
        for (target, leader, request_kind, bodies) in runs {
            let cpu = || if target == BERTH { servers.cpu() } else { etcd.cpu() };
            let before = cpu();
            let results = if target == GRPC {
                grpc::run(leader, request_kind, bodies, in_flight).await?
            } else {
                load_generator::run(leader, request_kind, bodies, in_flight).await?
            };
            let row = format!("{target} {case}");
            figures(&mut report, &row, &results, cpu().saturating_sub(before));
            if results.placed != u64::from(count) {
                failures
                    .push(format!("{row}: {} of {count}; {:?}", results.placed, results.failed));
            }
            rows.push(row);
        }
        let speed =
            |target| report.value(&format!("{target} {case}"), FIGURES[0]).unwrap_or_default();
        let ratio = speed(BERTH) / speed(JSON).max(speed(GRPC)).max(1e-9);
        report.figure(case, "berth_to_etcd", ratio, "times");
    }
    report.check("all", "every_write_succeeded", none_of(&failures, "none failed"));
    let held = Client::new(servers.leader().await?)?.cell().await?.placements;
    let etcd_keys = etcd.count().await?;
    let detail = format!(
        "berth has {held}, etcd has {etcd_keys}; {from} were written to berth, and twice as many \
             to etcd"
    );
    let all = held == u64::from(from) && etcd_keys == 2 * u64::from(from);
    report.check("all", "every_write_is_there", if all { Ok(detail) } else { Err(detail) });
    report.check("all", "log_on_disk", servers.log_is_on_disk());
    let table = report.table(&rows, &FIGURES);
    report.note(&table);
    Ok(report)
}

fn figures(report: &mut BenchReport, case: &str, results: &WaveResults, cpu: Duration) {
    let written = results.placed as f64;
    let [speed, p50, p99, each] = FIGURES;
    report.figure(case, speed, written / results.seconds.max(1e-9), "1/s");
    quantiles(report, case, [p50, p99], &results.each_ms);
    report.figure(case, each, cpu.as_secs_f64() * 1e6 / written.max(1.0), "us");
}

/// Returns the etcd request bodies for a range of writes, encoded by `body`, each with its number
/// of writes. `protocol` is part of each key, so that the JSON and gRPC runs write different keys.
fn puts(
    wave: Wave,
    protocol: &str,
    body: fn(&[Put], bool) -> Vec<u8>,
) -> Result<Vec<(Vec<u8>, u64)>, PlaceError> {
    let numbers: Vec<u32> = (wave.from..wave.to).collect();
    let request = |numbers: &[u32]| {
        let mut puts = Vec::new();
        for number in numbers {
            let value = serde_json::to_vec(&item(*number)).map_err(PlaceError::Order)?;
            puts.push(Put { key: format!("placement/{protocol}/{number:010}"), value });
        }
        Ok((body(&puts, wave.batch > 1), puts.len() as u64))
    };
    numbers.chunks(usize::try_from(wave.batch.max(1)).unwrap_or(1)).map(request).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_and_berth_get_equally_sized_batches() {
        let wave = Wave { from: 0, to: 65, batch: 64, in_flight: 1 };
        let counts = |bodies: Vec<(Vec<u8>, u64)>| bodies.iter().map(|b| b.1).collect::<Vec<_>>();
        assert_eq!(counts(bodies(wave).unwrap()), [64, 1]);
        assert_eq!(counts(puts(wave, "json", etcd::body).unwrap()), [64, 1]);
        let one = puts(Wave { batch: 1, ..wave }, "json", etcd::body).unwrap();
        let put: serde_json::Value = serde_json::from_slice(&one[0].0).unwrap();
        assert!(put["key"].is_string() && put["value"].is_string());
    }
}
