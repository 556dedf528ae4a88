//! The random actions of the cell's operator, including fault injection.

use std::time::Duration;

use berth_tests::wait;

use serde_json::{Value, json};

use super::tenant::{CONTAINERS, VOLUMES, cli};
use super::user::{Action, User, action};
use super::{CLUSTERS, DATASTORES, HOSTS, TENANTS};

const RECOVERY: Duration = Duration::from_secs(90);

pub const ACTIONS: &[Action] = &[
    action("migrate", 40, |it| {
        let (tenant, name) = (it.pick(&TENANTS), it.pick(&CONTAINERS));
        let options = ["", "", "--cold", "--cancel", "--to-cluster east", "--to-cluster west"];
        cli(it, &options, &format!("migrate {tenant}/{name} --no-wait {{}}"))
    }),
    action("migrate to a datastore", 12, |it| {
        let (tenant, name) = (it.pick(&TENANTS), it.pick(&CONTAINERS));
        cli(
            it,
            &DATASTORES,
            &format!("migrate {tenant}/{name} --no-wait --allow-cold --datastore {{}}"),
        )
    }),
    action("volume move", 6, |it| {
        let (tenant, name) = (it.pick(&TENANTS), it.pick(&VOLUMES));
        cli(it, &DATASTORES, &format!("volume move {tenant}/{name} --detach --to {{}}"))
    }),
    action("host drain", 3, |it| {
        let host = it.pick(&HOSTS);
        it.v1(&format!("POST /hosts/{host}/drain"), Value::Null).is_ok()
    }),
    action("host undrain", 16, |it| cli(it, &HOSTS, "host undrain {}")),
    action("drain of several hosts", 1, |it| {
        cli(it, &CLUSTERS, "host drain --no-wait h1 cluster={}")
    }),
    action("host label", 3, |it| {
        let change = it.pick(&["--set tier=gold", "--remove tier"]);
        cli(it, &HOSTS, &format!("host label {{}} {change}"))
    }),
    action("rolling maintenance", 6, |it| {
        let verb = it.pick(&[
            "start --parallel 1 --settle 0",
            "pause",
            "resume",
            "status",
            "cancel",
            "cancel",
        ]);
        cli(it, &CLUSTERS, &format!("cluster rolling {verb} {{}}"))
    }),
    action("cell balancing", 2, |it| {
        let mode = it.pick(&["off", "advise", "automatic"]);
        cli(it, &CLUSTERS, &format!("cluster balancing {{}} --clusters {mode} --storage {mode}"))
    }),
    action("cell plan", 1, |it| cli(it, &["table", "json"], "balance -o {}")),
    action("rolling work", 6, |it| {
        let (host, action) = (
            it.pick(&HOSTS),
            it.pick(&["claim", "claim", "finish", "finish", "fail", "retry", "skip"]),
        );
        cli(it, &CLUSTERS, &format!("cluster rolling host {{}} {host} {action} --worker me"))
    }),
    action("cluster drain", 1, |it| {
        let cluster = it.pick(&CLUSTERS);
        it.v1(&format!("POST /clusters/{cluster}/drain"), json!({})).is_ok()
    }),
    action("cluster undrain", 8, |it| cli(it, &CLUSTERS, "cluster undrain {}")),
    action("datastore maintenance", 8, |it| {
        let (datastore, begins) = (it.pick(&DATASTORES), it.percent(15));
        it.v1(&format!("PATCH /datastores/{datastore}"), json!({"maintenance": begins})).is_ok()
    }),
    action("policy set", 6, |it| {
        let change =
            it.pick(&["--strategy pack", "--strategy spread", "--tolerate 0", "--preemption true"]);
        cli(it, &CLUSTERS, &format!("policy set {{}} {change}"))
    }),
    action("what-if", 6, |it| {
        let query = it.pick(&["lose", "drain"]);
        cli(it, &HOSTS, &format!("what-if {query} {{}}"))
    }),
    action("preview", 4, |it| {
        let (host, cluster) = (it.pick(&HOSTS), it.pick(&CLUSTERS));
        let operation = match it.percent(50) {
            true if it.percent(25) => format!("datastore drain shared --to {host}-local"),
            true => format!(
                "{} {host}",
                it.pick(&["host drain", "host shutdown", "host reboot", "maintenance"])
            ),
            false => format!(
                "cluster {} {cluster}",
                it.pick(&["drain", "rolling start", "upgrade-hosts"])
            ),
        };
        it.cli(&format!("{operation} --dry-run")).is_ok()
    }),
    action("risks", 4, |it| {
        cli(it, &["get risks", "risk accept quorum", "risk reopen quorum"], "{}")
    }),
    action("users", 4, |it| {
        cli(
            it,
            &["user list", "token create spare --role viewer --holder guest", "user remove guest"],
            "{}",
        )
    }),
    action("capacity", 2, |it| it.cli("capacity --memory 256m").is_ok()),
    action("balance", 3, |it| cli(it, &CLUSTERS, "balance {}")),
    action("release brake", 3, |it| cli(it, &CLUSTERS, "ha release-brake {}")),
    action("status", 6, |it| {
        cli(it, &["status", "incident list", "hold ls", "replaced-disk ls", "get migrations"], "{}")
    }),
    action("kill a scheduler", 2, |it| kill(it, "scheduler", &[1, 2, 3])),
    action("kill a node", 2, |it| kill(it, "node", &[1, 2, 3, 4])),
    action("kill a host", 3, |it| {
        let host = it.pick(&HOSTS);
        it.dead_hosts.is_empty() && it.cell.switch_power(host, false) && it.dead_hosts.insert(host)
    }),
    action("revive a host", 1, revive),
];

/// Restores every scheduler and host, and ends all drains and maintenance.
pub fn end_faults(operator: &mut User<'_>) {
    revive(operator);
    for [api, _] in (1..=operator.replicas).map(|it| operator.cell.urls(it)) {
        wait::until(RECOVERY, "every scheduler responds", || {
            operator.cli(&format!("get hosts --api {api}"))
        });
    }
    wait::until(RECOVERY, "every host is connected", || {
        for cluster in
            operator.list("/clusters")?.iter().filter(|it| !it["rolling_maintenance"].is_null())
        {
            operator.cli(&format!(
                "cluster rolling cancel {}",
                cluster["name"].as_str().expect("a name")
            ))?;
        }
        CLUSTERS
            .iter()
            .try_for_each(|it| operator.cli(&format!("cluster undrain {it}")).map(drop))?;
        HOSTS.iter().try_for_each(|it| operator.cli(&format!("host undrain {it}")).map(drop))?;
        let hosts = operator.list("/hosts")?;
        let disconnected = hosts.iter().find(|host| host["condition"] != "connected");
        disconnected.map_or(Ok(()), |host| Err(host.to_string()))
    });
}

/// Kills a random process of the given kind.
fn kill(operator: &mut User<'_>, kind: &str, numbers: &[u16]) -> bool {
    let number = operator.pick(numbers);
    operator.cell.kill(kind, number)
}

fn revive(operator: &mut User<'_>) -> bool {
    let Some(host) = operator.dead_hosts.pop_first() else { return false };
    assert!(operator.cell.switch_power(host, true), "{host} cannot be revived");
    true
}
