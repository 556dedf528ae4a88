//! PostgreSQL on a volume must keep every acknowledged commit. Its container VM suffers a power cut
//! under load (many with `--long`), and is then recreated on another host.

use std::collections::BTreeSet;
use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::host_of;
use berth_tests::database::{self, query, run_database};
use berth_tests::docker::{Docker, finish};
use berth_tests::{by_length, command_line, wait};

/// A script that inserts consecutive numbers into the database, and prints each once its commit is
/// acknowledged. `stdbuf` keeps `psql` from buffering the output.
const COUNT: &str = "yes 'insert into told default values returning n;' | stdbuf -oL psql -qAt";

/// Number of simulated power cuts. The `--long` run uses many more, for confidence that no commit
/// is ever lost.
fn cuts() -> usize {
    by_length(1, 50)
}

/// Puts the database under load until some commits are acknowledged, then calls `end`, which must
/// stop the container. Returns the numbers inserted by all acknowledged commits.
fn work_until(cell: &Cell, docker: &Docker, end: impl FnOnce()) -> BTreeSet<u64> {
    let path = cell.state.path().join("told");
    let file = File::create(&path).expect("a file in the state directory");
    let acknowledged = || -> BTreeSet<u64> {
        let text = std::fs::read_to_string(&path).expect("the client's output");
        // Ignore a partial number after the last newline.
        let complete_lines =
            text.rsplit_once('\n').map_or("", |(complete_lines, _)| complete_lines);
        complete_lines.lines().map(|number| number.parse().expect("a number")).collect()
    };
    let committed = database::transactions(docker, "db");
    database::put_under_load(docker, "db");
    let mut client = docker.command(&["exec", "-u", "postgres", "db", "sh", "-c", COUNT]);
    client.stdin(Stdio::null()).stdout(file).stderr(Stdio::piped());
    let client = client.spawn().expect("the `docker` client is on PATH");
    database::await_transactions(docker, "db", committed + 20);
    wait::until(Duration::from_secs(120), "commits are acknowledged", || {
        let count = acknowledged().len();
        if count > 20 { Ok(()) } else { Err(format!("{count} commits")) }
    });
    end();
    // Wait for the `docker exec` client to exit, so that the result includes commit
    // acknowledgements that were still in transit.
    finish(client, "docker exec");
    acknowledged()
}

fn check(docker: &Docker, acknowledged: &BTreeSet<u64>) {
    let found = query(docker, "db", "select n from told");
    let found: BTreeSet<u64> = found.lines().map(|n| n.parse().expect("a number")).collect();
    let lost: Vec<&u64> = acknowledged.difference(&found).collect();
    assert!(
        lost.is_empty(),
        "of {} acknowledged commits, these were lost: {lost:?}",
        acknowledged.len()
    );
    database::check_transactions(docker, "db");
}

#[test]
fn acknowledged_commits_survive_power_cuts() {
    let _claims = Claims::begin();
    let cell = Cell::up_with("dc", 26100, &["--hosts", "2", "--replicas", "1"]);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("postgres").to_str().expect("a text path")]);
    // PostgreSQL's write-ahead log can grow to a gigabyte.
    docker.ok(&["volume", "create", "-o", "Capacity=4GB", "tables"]);
    run_database(&docker, "db", "tables");
    database::create_tables(&docker, "db");
    let table = "create table if not exists told (n bigint generated always as identity)";
    query(&docker, "db", table);

    claim("a database recovers from each power cut");
    let mut acknowledged = BTreeSet::new();
    for cut in 1..=cuts() {
        claim(&format!("power cut {cut}"));
        acknowledged.extend(work_until(&cell, &docker, || {
            cell.kill_hypervisors();
            assert_eq!(docker.ok(&["wait", "db"]), "255");
        }));
        docker.ok(&["start", "db"]);
        check(&docker, &acknowledged);
    }
    database::check_files(&docker, "db");

    claim("the database keeps its commits in a new container on another host");
    let first = host_of(&cell, "db");
    acknowledged.extend(work_until(&cell, &docker, || {
        docker.ok(&["rm", "-f", "db"]);
    }));
    command_line::ok(&cell, 1, &["maintenance", &first]);
    run_database(&docker, "db", "tables");
    assert_ne!(host_of(&cell, "db"), first);
    check(&docker, &acknowledged);
}
