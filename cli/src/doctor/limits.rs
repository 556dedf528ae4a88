//! Checks the kernel limits that a host with many container VMs meets, and that berth cannot raise for itself.

use super::{DoctorFinding, ok, warning};
use std::path::Path;

const CHECK: &str = "limits";
const VMS: u64 = 1000;
/// An allowance for each VM. QEMU starts up to 64 threads for disk I/O.
const PER_VM: [(&str, u64); 5] = [
    ("kernel.pid_max", 80),
    ("kernel.threads-max", 80),
    ("fs.file-max", 100),
    ("fs.nr_open", 32),
    ("fs.inotify.max_user_watches", 4),
];

pub fn check(sysctl: &Path) -> Vec<DoctorFinding> {
    let too_low = |(name, each): (&str, u64)| {
        let value: u64 = std::fs::read_to_string(sysctl.join(name.replace('.', "/")))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        let found =
            format!("{name} is {value}, which is enough for about {} busy VMs", value / each);
        (value < each * VMS).then(|| {
            warning(CHECK, found, format!("for {VMS}, set it to {} in /etc/sysctl.d", each * VMS))
        })
    };
    let low = Vec::from_iter(PER_VM.into_iter().filter_map(too_low));
    if low.is_empty() {
        vec![ok(CHECK, format!("no kernel limit is too low for {VMS} VMs"))]
    } else {
        low
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn low_limit_is_named_with_the_number_of_vms_that_it_allows() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("kernel")).unwrap();
        for (value, expected) in [
            ("32768\n", "pid_max is 32768, which is enough for about 409"),
            ("4194304\n", "no kernel limit"),
        ] {
            std::fs::write(root.path().join("kernel/pid_max"), value).unwrap();
            assert!(super::check(root.path())[0].found.contains(expected));
        }
    }
}
