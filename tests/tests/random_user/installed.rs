//! The random users on a cell from `berth init` and `berth join`. Machines 1 to 4 are hosts, and 5 to 7 schedulers.

use super::site::Site;
use super::tenant::Tenant;
use super::{CLUSTERS, TENANTS, run_rounds};
use berth_tests::cell::Cell;
use berth_tests::claims::Claims;
use berth_tests::machines::{Machines, join_commands};
use berth_tests::namespaces::ran_as_root;
use std::path::PathBuf;

const FIRST: usize = 5;

struct Installed {
    machines: Machines,
    token: String,
}

#[test]
fn random_requests_and_faults_keep_an_installed_cell_consistent() {
    if ran_as_root() {
        return;
    }
    let (_claims, machines) = (Claims::begin(), Machines::create("ir", 63, 7));
    let joins = join_commands(&machines.ok(FIRST, "berth init --no-host --cluster east"));
    (1..=2).for_each(|n| drop(machines.ok(FIRST + n, &joins[n])));
    machines.ok(FIRST, "berth cluster create west; cp /etc/berth/ca.pem $COMMON");
    for n in 1..=4 {
        let (cluster, shared) = (CLUSTERS[(n - 1) % 2], ["shared", "shared-west"][(n - 1) % 2]);
        let size = "--set capacity.cpu_milli=8000 --set capacity.memory_mib=8192";
        machines.ok(n, &format!("{} --cluster {cluster} {size}", joins[0]));
        machines.ok(
            n,
            &format!("mkdir -p $COMMON/{shared}; berth datastore add {shared}=$COMMON/{shared}"),
        );
        machines.ok(FIRST, &format!("berth ha set {cluster} --lease-seconds 10"));
    }
    let tenants = TENANTS.map(|name| {
        machines.ok(
            FIRST,
            &format!("berth endpoint create {name} --directory $COMMON/{name} --max-containers 12"),
        );
        let image = Cell::image_archive("busybox");
        machines.ok(
            FIRST,
            &format!(
                "export DOCKER_CONFIG=$COMMON/{name}; docker load -i {}; docker swarm init",
                image.display()
            ),
        );
        Tenant { name, token: machines.ok(FIRST, &format!("cat $COMMON/{name}/token")) }
    });
    let cell = Installed {
        token: machines.ok(FIRST, "berth token create operator --role admin"),
        machines,
    };
    let no_files = "! find /var/lib/berth/datastore/{containers,volumes} $COMMON/shared*/{containers,volumes} -type f | grep .";
    let await_no_files = || (1..=4).for_each(|n| drop(cell.machines.until(n, no_files)));
    cell.machines.network.handles()[FIRST - 1]
        .within(|| run_rounds(&cell, &tenants, await_no_files));
}

impl Site for Installed {
    fn replicas(&self) -> u16 {
        3
    }

    fn urls(&self, replica: u16) -> [String; 2] {
        let address = self.machines.network.address(FIRST - 2 + usize::from(replica));
        [7101, 7111].map(|port| format!("https://{address}:{port}"))
    }

    fn login(&self) -> Option<(PathBuf, &str)> {
        Some((self.machines.path("ca.pem"), &self.token))
    }

    fn kill(&self, kind: &str, number: u16) -> bool {
        let n = usize::from(number) + if kind == "scheduler" { FIRST - 1 } else { 0 };
        self.machines.is_on(n)
            && self.machines.run(n, &format!("systemctl kill berth-{kind}.service")).code == Some(0)
    }

    fn switch_power(&self, host: &str, is_on: bool) -> bool {
        let n = host[1..].parse().expect("a host's number");
        if is_on {
            self.machines.boot(n)
        } else {
            self.machines.cut_power(n)
        }
        true
    }
}
