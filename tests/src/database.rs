//! Helpers for PostgreSQL in a container: run it with its data on a volume, query it, put it under
//! load, and check for lost or torn writes.

use std::time::Duration;

use crate::docker::Docker;
use crate::wait;

/// A query that is true if every pgbench transaction was applied atomically.
const ATOMICITY_QUERY: &str = "select (select sum(delta) from pgbench_history) = (select sum(abalance) from \
                     pgbench_accounts)";
/// PostgreSQL programs are called by full path, because the commands on `PATH` are Perl wrappers
/// that take seconds to start under TCG.
const PSQL: &str = "/usr/lib/postgresql/15/bin/psql";
const PGBENCH: &str = "/usr/lib/postgresql/15/bin/pgbench";
const CHECK: &str = "/usr/lib/postgresql/15/bin/pg_amcheck";

/// Starts PostgreSQL and returns once it accepts queries.
pub fn run_database(docker: &Docker, name: &str, volume: &str) {
    let mount = format!("{volume}:/var/lib/postgresql");
    docker.ok(&["run", "-d", "--name", name, "-v", &mount, "postgres"]);
    query(docker, name, "select 1");
}

/// Runs a query and returns its output. The query is retried until it succeeds, so it must be
/// idempotent.
pub fn query(docker: &Docker, name: &str, sql: &str) -> String {
    let psql = ["exec", "-u", "postgres", name, PSQL, "-qAt", "-c", sql];
    wait::until(Duration::from_secs(600), "the database responds", || {
        let outcome = docker.run(&psql);
        if outcome.code == Some(0) {
            Ok(outcome.stdout.trim().to_owned())
        } else {
            Err(format!("{outcome:?}"))
        }
    })
}

/// Creates the pgbench tables.
pub fn create_tables(docker: &Docker, name: &str) {
    docker.ok(&["exec", "-u", "postgres", name, PGBENCH, "-i", "-q"]);
}

/// Starts four pgbench clients, which run until the container stops.
pub fn put_under_load(docker: &Docker, name: &str) {
    // Without `-n`, pgbench would start by truncating the history table, which the tests use to
    // count transactions.
    let load = [PGBENCH, "-n", "-c", "4", "-T", "100000"];
    docker.ok(&[&["exec", "-d", "-u", "postgres", name][..], &load].concat());
}

/// The number of transactions that pgbench has committed so far.
pub fn transactions(docker: &Docker, name: &str) -> u64 {
    let count = query(docker, name, "select count(*) from pgbench_history");
    count.parse().expect("a number")
}

/// Waits until pgbench has committed more than `count` transactions.
pub fn await_transactions(docker: &Docker, name: &str, count: u64) {
    wait::until(Duration::from_secs(600), "transactions are committed", || {
        let now = transactions(docker, name);
        if now > count { Ok(()) } else { Err(format!("{now} transactions, not above {count}")) }
    });
}

/// Checks that every pgbench transaction was applied atomically.
///
/// # Panics
/// If a transaction was only partly applied.
pub fn check_transactions(docker: &Docker, name: &str) {
    assert_eq!(query(docker, name, ATOMICITY_QUERY), "t", "a transaction was applied partially");
}

/// Checks the database's tables and indexes for corruption.
///
/// # Panics
/// If a table or an index is damaged.
pub fn check_files(docker: &Docker, name: &str) {
    let thorough_flags = ["--all", "--install-missing", "--heapallindexed", "--parent-check"];
    docker.ok(&[&["exec", "-u", "postgres", name, CHECK][..], &thorough_flags].concat());
}
