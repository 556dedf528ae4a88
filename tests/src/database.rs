//! PostgreSQL in a container: run with its tables on a volume, asked, put under load, and looked at for what is
//! lost or torn.

use std::time::Duration;

use crate::docker::Docker;
use crate::wait;

/// Whether each transaction of the load is there as a whole.
const WHOLE: &str = "select (select sum(delta) from pgbench_history) = (select sum(abalance) from \
                     pgbench_accounts)";
/// Those on the search path are a script in Perl, which takes a translated guest seconds to begin.
const PSQL: &str = "/usr/lib/postgresql/15/bin/psql";
const PGBENCH: &str = "/usr/lib/postgresql/15/bin/pgbench";
const CHECK: &str = "/usr/lib/postgresql/15/bin/pg_amcheck";

/// Answers once it serves.
pub fn run_database(docker: &Docker, name: &str, volume: &str) {
    let mount = format!("{volume}:/var/lib/postgresql");
    docker.ok(&["run", "-d", "--name", name, "-v", &mount, "postgres"]);
    ask(docker, name, "select 1");
}

/// Waits until the database answers. The question is put again where it did not, so it is to bear that.
pub fn ask(docker: &Docker, name: &str, question: &str) -> String {
    let psql = ["exec", "-u", "postgres", name, PSQL, "-qAt", "-c", question];
    wait::until(Duration::from_secs(600), "the database answers", || {
        let outcome = docker.run(&psql);
        if outcome.code == Some(0) {
            Ok(outcome.stdout.trim().to_owned())
        } else {
            Err(format!("{outcome:?}"))
        }
    })
}

/// Makes the tables of the load.
pub fn make_tables(docker: &Docker, name: &str) {
    docker.ok(&["exec", "-u", "postgres", name, PGBENCH, "-i", "-q"]);
}

/// Four clients change the tables, until the container ends.
pub fn put_under_load(docker: &Docker, name: &str) {
    // `-n`: else it begins by emptying the history.
    let load = [PGBENCH, "-n", "-c", "4", "-T", "100000"];
    docker.ok(&[&["exec", "-d", "-u", "postgres", name][..], &load].concat());
}

/// How many the load has committed so far.
pub fn transactions(docker: &Docker, name: &str) -> u64 {
    let count = ask(docker, name, "select count(*) from pgbench_history");
    count.parse().expect("a number")
}

/// Waits until the load has committed more than `count`.
pub fn await_transactions(docker: &Docker, name: &str, count: u64) {
    wait::until(Duration::from_secs(600), "transactions are committed", || {
        let now = transactions(docker, name);
        if now > count { Ok(()) } else { Err(format!("{now} transactions, not above {count}")) }
    });
}

/// # Panics
/// If a transaction of the load is there in part.
pub fn check_transactions(docker: &Docker, name: &str) {
    assert_eq!(ask(docker, name, WHOLE), "t", "a transaction is there in part");
}

/// # Panics
/// If a table or an index is damaged.
pub fn check_files(docker: &Docker, name: &str) {
    let deeply = ["--all", "--install-missing", "--heapallindexed", "--parent-check"];
    docker.ok(&[&["exec", "-u", "postgres", name, CHECK][..], &deeply].concat());
}
