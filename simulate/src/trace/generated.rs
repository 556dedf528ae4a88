//! Seeded traces for tests, written as files in the formats of the Azure and Huawei data sets.
//!
//! Guarantees: a seed always gives the same files. Each generator also returns the records that a
//! reader must find in them. Does not: imitate the distributions of those data sets.

use super::Source;
use super::azure::{self, Azure};
use super::huawei::{self, Grouped, Huawei};
use crate::mix::host_size;
use berth_model::{Bytes, MilliCpus, Resources};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::path::PathBuf;
use tempfile::TempDir;

const REQUESTS: usize = 200;
const HOSTS: u32 = 60;
const HOSTS_PER_RACK: u32 = 4;

/// A generated trace. Its files are deleted when this value is dropped.
pub struct Generated<T> {
    pub source: Source,
    pub records: T,
    _directory: TempDir,
}

/// Generates batches of identical VMs of up to 16 vCPUs and 96 GiB. About a third of the batches
/// never end.
pub fn azure(seed: u64) -> Generated<Azure> {
    const CPUS: [u64; 8] = [1, 1, 1, 2, 2, 4, 8, 16];
    const MIB_PER_CPU: [u64; 4] = [512, 1536, 3072, 6144];
    /// The lower bound, middle and upper bound of each bin of lifetimes, in seconds.
    const LIFETIMES: [[u64; 3]; 4] =
        [[0, 0, 0], [0, 50, 100], [100, 550, 1000], [1000, 5000, 9000]];
    let mut random = StdRng::seed_from_u64(seed);
    let mut lines =
        vec!["vm,arrive_s,batch,flavor,vcpu,mem_gib,life_lo_s,life_hi_s,censored".into()];
    let (mut requests, mut arrives, mut batch) = (Vec::new(), 0, 0);
    while requests.len() < REQUESTS {
        arrives += pick(&mut random, &[0, 50, 100]);
        batch += 1;
        let cpus = pick(&mut random, &CPUS);
        let mib = cpus * pick(&mut random, &MIB_PER_CPU);
        let size = Resources { cpu: MilliCpus::whole(cpus), memory: Bytes::mib(mib) };
        let [low, middle, high] = pick(&mut random, &LIFETIMES);
        let lives = random.random_ratio(2, 3).then_some(middle);
        let (gib, censored) = (mib as f64 / 1024.0, u8::from(lives.is_none()));
        for _ in 0..random.random_range(1..=4_usize).min(REQUESTS - requests.len()) {
            let vm = requests.len();
            lines.push(format!("{vm},{arrives},{batch},0,{cpus},{gib},{low},{high},{censored}"));
            requests.push(azure::Request { arrives, batch, size, lives });
        }
    }
    let directory = tempfile::tempdir().unwrap();
    let source = Source::Azure(write(&directory, "vms.csv", &lines));
    Generated { source, records: Azure { requests }, _directory: directory }
}

/// Generates a trace in the Huawei format: hosts with unequal NUMA nodes, and requests that span
/// one or two NUMA nodes, under every kind of rule. One affinity group needs more capacity than a
/// rack has, so some requests must be refused.
pub fn huawei(seed: u64) -> Generated<Huawei> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut host_lines = vec!["pm_id,CPU1,RAM1,CPU2,RAM2".into()];
    let mut rack_lines = vec!["host_id,rack_id".into()];
    let mut hosts = Vec::new();
    for id in 0..HOSTS {
        let [first, second] = [(); 2].map(|()| pick(&mut random, &[(12, 40), (20, 40), (28, 100)]));
        let rack = (id / HOSTS_PER_RACK).to_string();
        host_lines.push(format!("{id},{},{},{},{}", first.0, first.1, second.0, second.1));
        rack_lines.push(format!("host-{id},{rack}"));
        let numa = [first, second].map(|(cpus, gib)| host_size(cpus, gib));
        hosts.push(huawei::Host { id, numa, rack });
    }
    let mut request_lines = vec!["vm_id,flavor_vcpus,flavor_ram,numa,strategy,group,domain".into()];
    let mut requests = Vec::new();
    for vm in 0..REQUESTS {
        let (cpus, gib, numa) =
            pick(&mut random, &[(2, 6, 1), (6, 12, 1), (10, 30, 1), (24, 48, 2)]);
        let (group, domain) = (random.random_range(0..2), random.random_range(0..3));
        // Write group and domain numbers as floats, such as `1.0`, as the real Huawei data set
        // does.
        let (rule, columns) = match random.random_range(0..4) {
            0 => (Some(Grouped::Affinity { group }), format!("affinity,{group}.0,")),
            1 => (Some(Grouped::AntiAffinity { group }), format!("anti-affinity,{group}.0,")),
            2 => (
                Some(Grouped::FaultDomain { group, domain }),
                format!("fault_domain,{group}.0,{domain}.0"),
            ),
            _ => (None, ",,".to_owned()),
        };
        request_lines.push(format!("{vm},{cpus},{gib},{numa},{columns}"));
        requests.push(huawei::Request { size: host_size(cpus, gib), numa, rule });
    }
    let directory = tempfile::tempdir().unwrap();
    let source = Source::Huawei {
        hosts: write(&directory, "hosts.csv", &host_lines),
        racks: write(&directory, "racks.csv", &rack_lines),
        requests: write(&directory, "requests.csv", &request_lines),
    };
    Generated { source, records: Huawei { hosts, requests }, _directory: directory }
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

fn write(directory: &TempDir, name: &str, lines: &[String]) -> PathBuf {
    let path = directory.path().join(name);
    std::fs::write(&path, lines.join("\n") + "\n").unwrap();
    path
}
