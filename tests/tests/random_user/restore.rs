//! Restores an older backup after random requests and faults.

use super::*;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than the periods of the controllers that stop, move and delete.
const WATCH: Duration = Duration::from_secs(12);

/// A host's name, a container's ID, and an epoch.
type Run = (String, String, String);

#[test]
fn restore_of_an_older_backup_stops_moves_and_deletes_nothing_newer() {
    let _claims = Claims::begin();
    let (seed, mut cell) = (seed(), start_cell("rr", 31_000, 1));
    claim(&format!("newer runs and volumes outlive a restore (BERTH_SEED={seed})"));
    let tenants = TENANTS.map(|name| Tenant::create(&cell, name));
    let backup = cell.state.path().join("cell.backup").display().to_string();
    let round = ROUND / 2 * by_length(1, 10);
    let mut users = all_users(&cell, &tenants, seed);
    act(&mut users, round);
    wait::until(TIMEOUT, "the backup is taken", || users[3].cli(&format!("backup {backup}")));
    let older = runs(&cell);
    act(&mut users, round);
    operator::end_faults(&mut users[3]);
    let volumes = wait::until(TIMEOUT, "the volumes are listed", || ready_volumes(&users[3]));
    let vms = users[3].list("/container-vms").expect("the container VMs");
    // Runs that had been ordered to stop or migrate do so without a scheduler.
    let mut newer = &cell.restore(&backup, |cell| lasting(|| runs(cell))) - &older;
    // A file server stops when it is idle.
    let is_file_server = |vm: &Value| {
        text(&vm["name"]).starts_with("berth-") || !vm["labels"]["berth.file-server"].is_null()
    };
    newer.retain(|(_, id, _)| vms.iter().any(|vm| vm["id"] == **id && !is_file_server(vm)));

    let mut users = all_users(&cell, &tenants, seed + 1);
    let ended = &newer - &lasting(|| runs(&cell));
    let views = vms.iter().filter(|vm| ended.iter().any(|(_, id, _)| vm["id"] == **id));
    assert_eq!(Vec::from_iter(views.map(Value::to_string)), [""; 0], "these runs were ended");
    let found = wait::until(TIMEOUT, "the volumes are listed", || ready_volumes(&users[3]));
    assert_eq!(&volumes - &found, BTreeSet::new(), "these volumes were not found");
    assert!(!newer.is_empty(), "nothing ran that is newer than the backup");

    claim("the restored cell takes random requests, and both APIs agree");
    act(&mut users, round / 2);
    operator::end_faults(&mut users[3]);
    users[..TENANTS.len()].iter_mut().for_each(checks::await_agreement);
    checks::assert_no_panic(&cell);
}

/// The tenants' users, and then the operator.
fn all_users<'a>(cell: &'a Cell, tenants: &'a [Tenant], seed: u64) -> Vec<User<'a>> {
    let logins = tenants.iter().map(Some).chain([None]);
    logins.zip(0..).map(|(tenant, n)| User::new(cell, tenant, seed * 8 + n)).collect()
}

/// Returns the runs that `read` finds all through [`WATCH`].
fn lasting(read: impl Fn() -> BTreeSet<Run>) -> BTreeSet<Run> {
    let (end, mut runs) = (wait::now() + WATCH, read());
    while wait::now() < end {
        wait::pause();
        runs = &runs & &read();
    }
    runs
}

/// Reads the runs from the hosts' run directories.
fn runs(cell: &Cell) -> BTreeSet<Run> {
    let names = |path: &Path| {
        path.read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.file_name().to_string_lossy().into_owned())
    };
    let mut runs = BTreeSet::new();
    for host in cell.description()["hosts"].as_array().expect("hosts") {
        let directory = Path::new(text(&host["run"]));
        for id in names(directory) {
            runs.extend(
                names(&directory.join(&id))
                    .map(|epoch| (host["name"].to_string(), id.clone(), epoch)),
            );
        }
    }
    runs
}

fn ready_volumes(operator: &User<'_>) -> Result<BTreeSet<String>, String> {
    let mut volumes = operator.list("/volumes")?;
    volumes.retain(|it| it["state"] == "ready" && it["anonymous"] == false);
    Ok(volumes.iter().map(|it| format!("{} {}", it["id"], it["name"])).collect())
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}
