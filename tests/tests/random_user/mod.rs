//! A randomised test with real processes. Several tenants and an operator send random requests
//! through the Docker API, `/v1` and the command line, while schedulers, nodes and hosts are
//! killed.
//!
//! No request may get a 500 or hang. After each round both APIs must agree about every object.
//! After everything is deleted, no object, allocation or file may be left.
//!
//! The seed determines each user's requests, but not how different users' requests interleave.

mod checks;
mod installed;
mod operator;
mod restore;
mod services;
mod site;
mod tenant;
mod user;

use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::{by_length, command_line, is_long, wait};
use tenant::Tenant;
use user::{Action, User};

const PORT_BASE: u16 = 28500;
const ROUND: Duration = Duration::from_secs(20);
const CLUSTERS: [&str; 2] = ["east", "west"];
const HOSTS: [&str; 4] = ["h1", "h2", "h3", "h4"];
const DATASTORES: [&str; 4] = ["shared", "shared-west", "h1-local", "h2-local"];
const TENANTS: [&str; 3] = ["red", "green", "blue"];

#[test]
fn random_requests_and_faults_keep_apis_consistent_and_leak_nothing() {
    let _claims = Claims::begin();

    let cell = start_cell("ru", PORT_BASE, 3);
    run_rounds(&cell, &TENANTS.map(|name| Tenant::create(&cell, name)), || {
        checks::await_no_files(&cell)
    });
    checks::assert_no_panic(&cell);
}

fn run_rounds(cell: &dyn site::Site, tenants: &[Tenant], await_no_files: impl Fn()) {
    let seed = seed();
    claim(&format!("no request gets a 500 or hangs (BERTH_SEED={seed})"));
    // The first tenant has two users, whose requests race.
    let logins = tenants.iter().chain(&tenants[..1]).map(Some).chain([None]);
    let mut users: Vec<User<'_>> =
        logins.zip(0..).map(|(tenant, n)| User::new(cell, tenant, seed * 8 + n)).collect();

    for round in 1..=by_length(3, 30) {
        act(&mut users, ROUND);
        claim(&format!("both APIs agree after round {round}"));
        users[..TENANTS.len()].iter_mut().for_each(checks::await_agreement);
    }
    let all = [tenant::ACTIONS, services::ACTIONS, operator::ACTIONS].concat();
    let all = all.iter().map(|action| action.name);
    let (succeeded, others): (Vec<_>, Vec<_>) =
        all.partition(|name| users.iter().any(|user| user.succeeded.contains(name)));
    assert!(succeeded.len() > 2 * others.len(), "these actions never succeeded: {others:?}");

    claim("deleting all objects leaves no allocation or file");
    let operator = &mut users.pop().expect("the operator");
    operator::end_faults(operator);
    users[..TENANTS.len()].iter_mut().for_each(checks::delete_everything);
    checks::await_nothing_left(operator);
    await_no_files();
    checks::delete_endpoints(operator);
}

fn actions_of(user: &User<'_>) -> Vec<Action> {
    match user.tenant {
        Some(_) => [tenant::ACTIONS, services::ACTIONS].concat(),
        None => operator::ACTIONS.to_vec(),
    }
}

/// Starts a cell with small hosts, so that some requests are refused for lack of capacity and
/// others preempt running VMs.
fn start_cell(name: &str, port_base: u16, replicas: u16) -> Cell {
    let options = "--hypervisor simulated --isolation processes --spares 0 --hosts 4 \
                   --cluster east --cluster west --host-cpus 4 --host-memory-mib 2048";
    let options = format!("{options} --replicas {replicas}");
    let cell = Cell::up_with(name, port_base, &Vec::from_iter(options.split_whitespace()));
    for cluster in CLUSTERS {
        command_line::ok(&cell, 1, &["ha", "set", cluster, "--lease-seconds", "10"]);
    }
    cell
}

fn seed() -> u64 {
    match std::env::var("BERTH_SEED") {
        Ok(seed) => seed.parse().expect("BERTH_SEED is a number"),
        Err(_) if is_long() => u64::from(rand::random::<u32>()),
        Err(_) => 1,
    }
}

fn act(users: &mut [User<'_>], duration: Duration) {
    let end = wait::now() + duration;
    std::thread::scope(|scope| {
        for user in users {
            scope.spawn(move || user.act_until(&actions_of(user), end));
        }
    });
}
