//! The table of nouns: one row for each kind of object.
//!
//! A row yields `berth NOUN list`, `show` and `delete`, and the kind in `berth get`, `describe` and `delete`.

use crate::verbs::get::Kind;

#[derive(Clone, Copy, Debug)]
pub struct Noun {
    pub kind: Kind,
    pub name: &'static str,
    /// The kind's name in `berth get`.
    pub plural: &'static str,
    pub aliases: &'static [&'static str],
    pub about: &'static str,
    /// The filters of `berth get` that apply.
    pub filters: &'static [&'static str],
    /// The kinds of events that can change a list, which also shows totals and the names of related
    /// objects. Empty if it changes without an event.
    pub events: &'static [&'static str],
    /// The command that deletes such objects, or the reason why none does, with the alternative.
    pub delete: Result<&'static str, &'static str>,
    /// Further verbs, each with the command that implements it.
    pub verbs: &'static [(&'static str, &'static str)],
}

/// The nouns by topic, in the order of the help.
pub const TOPICS: &[(&str, &[Noun])] = &[
    ("Workloads", &[CONTAINER, SERVICE, TASK, POD, IMAGE, SECRET, CONFIG]),
    ("Placement", &[RULE, PLACEMENT, POLICY, MIGRATION, RISK]),
    ("Machines", &[CELL, CLUSTER, HOST, REPLICA, INCIDENT, HOLD]),
    ("Storage", &[DATASTORE, VOLUME, VOLUME_STORE, VOLUME_SCHEDULE, REPLACED_DISK]),
    ("Networks", &[NETWORK, ENDPOINT_NETWORK, CONTAINER_NETWORK]),
    ("Access", &[ENDPOINT, USER, TOKEN]),
];

pub fn all() -> impl Iterator<Item = &'static Noun> {
    TOPICS.iter().flat_map(|(_, nouns)| *nouns)
}

pub fn named(word: &str) -> Option<&'static Noun> {
    all().find(|noun| noun.spellings().any(|it| it == word))
}

pub fn of(kind: Kind) -> &'static Noun {
    all().find(|noun| noun.kind == kind).expect("kinds are parsed from the table")
}

impl Noun {
    pub fn spellings(&self) -> impl Iterator<Item = &'static str> + use<> {
        [self.name, self.plural].into_iter().chain(self.aliases.iter().copied())
    }
}

const fn noun(kind: Kind, name: &'static str, plural: &'static str, about: &'static str) -> Noun {
    let (filters, delete) = (&["--label", "--limit"], Err(""));
    Noun { kind, name, plural, aliases: &[], about, filters, events: &[], delete, verbs: &[] }
}

const OF_VMS: &[&str] = &[
    "--endpoint",
    "--cluster",
    "--host",
    "--datastore",
    "--state",
    "--search",
    "--label",
    "--limit",
];
const OF_ENDPOINT: &[&str] = &["--endpoint", "--label", "--limit"];
const SEARCHED: &[&str] = &["--search", "--label", "--limit"];
const SEARCHED_IN_ENDPOINT: &[&str] = &["--endpoint", "--search", "--label", "--limit"];

const CONTAINER: Noun = Noun {
    aliases: &["container-vm", "containers", "vm", "vms"],
    filters: OF_VMS,
    events: &["container-vm"],
    delete: Ok("delete"),
    verbs: &[
        ("run", "run"),
        ("create", "create"),
        ("start", "start"),
        ("stop", "stop"),
        ("restart", "restart"),
        ("logs", "logs"),
        ("exec", "exec"),
        ("migrate", "migrate"),
        ("unpin", "unpin"),
        ("explain", "explain"),
    ],
    ..noun(Kind::ContainerVms, "container", "container-vms", "Run and manage container VMs")
};

const SERVICE: Noun = Noun {
    filters: SEARCHED_IN_ENDPOINT,
    delete: Ok("service delete"),
    ..noun(Kind::Services, "service", "services", "Scale, restart and roll back services")
};

const TASK: Noun = Noun {
    delete: Err(
        "its service would replace it; use `berth service scale` or `berth service restart`",
    ),
    ..noun(Kind::Tasks, "task", "tasks", "Show the container VMs of a service")
};

const POD: Noun = Noun {
    filters: OF_VMS,
    events: &["container-vm"],
    delete: Ok("pod rm"),
    ..noun(Kind::Pods, "pod", "pods", "Manage pods: Docker hosts that each run in one container VM")
};

const IMAGE: Noun = Noun {
    filters: OF_ENDPOINT,
    events: &["image", "datastore"],
    delete: Ok("image delete"),
    ..noun(Kind::Images, "image", "images", "Show and delete images")
};

const SECRET: Noun = Noun {
    filters: SEARCHED_IN_ENDPOINT,
    delete: Ok("secret delete"),
    ..noun(Kind::Secrets, "secret", "secrets", "Manage the secrets of services, and rotate the key")
};

const CONFIG: Noun = Noun {
    filters: SEARCHED_IN_ENDPOINT,
    delete: Ok("secret delete --config"),
    verbs: &[("create", "secret create --config")],
    ..noun(
        Kind::Configs,
        "config",
        "configs",
        "Manage the configs of services, and check configuration files",
    )
};

const RULE: Noun = Noun {
    filters: OF_ENDPOINT,
    events: &["rule", "host", "datastore", "container-vm", "placement"],
    delete: Ok("rule delete"),
    ..noun(Kind::Rules, "rule", "rules", "Manage placement rules")
};

const PLACEMENT: Noun = Noun {
    aliases: &["reservation", "reservations"],
    filters: &["--endpoint", "--cluster", "--host", "--label", "--limit"],
    events: &["placement"],
    delete: Ok("release"),
    verbs: &[("create", "place"), ("extend", "extend")],
    ..noun(Kind::Placements, "placement", "placements", "Reserve and release capacity")
};

const POLICY: Noun = Noun {
    events: &["cluster"],
    delete: Err("every cluster has one; change it with `berth cluster set`"),
    ..noun(
        Kind::Policies,
        "policy",
        "policies",
        "Show and change the placement policies of clusters",
    )
};

const MIGRATION: Noun = Noun {
    filters: &["--endpoint", "--cluster", "--host", "--state", "--label", "--limit"],
    events: &["container-vm"],
    delete: Err(
        "the cell keeps it as history; cancel an open one with `berth migrate CONTAINER --cancel`",
    ),
    verbs: &[("create", "migrate")],
    ..noun(Kind::Migrations, "migration", "migrations", "Start and show migrations")
};

const RISK: Noun = Noun {
    filters: &[],
    delete: Err("it lasts as long as its cause; remove the cause, or use `berth risk accept`"),
    ..noun(Kind::Risks, "risk", "risks", "Show, accept and reopen the risks of the cell")
};

const CELL: Noun = Noun {
    filters: &[],
    delete: Err("stop its daemons instead, or use `berth down` for a cell of `berth up`"),
    verbs: &[
        ("status", "status"),
        ("backup", "backup"),
        ("restore", "restore"),
        ("recover", "recover"),
    ],
    ..noun(Kind::Cell, "cell", "cell", "Show, back up and restore the cell")
};

const CLUSTER: Noun = Noun {
    filters: SEARCHED,
    events: &["cluster", "host", "container-vm", "placement"],
    delete: Ok("cluster delete"),
    verbs: &[("balance", "balance")],
    ..noun(Kind::Clusters, "cluster", "clusters", "Create, configure, drain and upgrade clusters")
};

const HOST: Noun = Noun {
    filters: &[
        "--cluster",
        "--datastore",
        "--state",
        "--condition",
        "--search",
        "--label",
        "--limit",
    ],
    events: &["host", "datastore", "container-vm", "placement"],
    delete: Ok("host delete"),
    verbs: &[("maintenance", "maintenance")],
    ..noun(Kind::Hosts, "host", "hosts", "Drain, label, shut down and fence hosts")
};

const REPLICA: Noun = Noun {
    filters: &[],
    delete: Ok("replica remove"),
    ..noun(Kind::Replicas, "replica", "replicas", "Add, remove and replace scheduler replicas")
};

const INCIDENT: Noun = Noun {
    filters: &["--cluster", "--host", "--state", "--limit"],
    delete: Err("the cell keeps it as history; `berth incident list --open` hides the closed ones"),
    ..noun(
        Kind::Incidents,
        "incident",
        "incidents",
        "Show host failures and their effect on container VMs",
    )
};

const HOLD: Noun = Noun {
    filters: &[],
    delete: Err("ending it is a decision; read `berth hold list`, and use `berth hold release`"),
    ..noun(Kind::Holds, "hold", "holds", "Decide about objects that a restored cell leaves alone")
};

const DATASTORE: Noun = Noun {
    filters: &["--host", "--search", "--label", "--limit"],
    events: &["datastore", "host", "container-vm", "placement"],
    delete: Ok("datastore forget"),
    ..noun(
        Kind::Datastores,
        "datastore",
        "datastores",
        "Add, drain, maintain and forget datastores",
    )
};

const VOLUME: Noun = Noun {
    filters: &["--endpoint", "--datastore", "--search", "--label", "--limit"],
    delete: Ok("volume delete"),
    ..noun(Kind::Volumes, "volume", "volumes", "Resize, move, back up and restore volumes")
};

const VOLUME_STORE: Noun = Noun {
    filters: &["--endpoint", "--limit"],
    delete: Ok("volume-store delete"),
    ..noun(
        Kind::VolumeStores,
        "volume-store",
        "volume-stores",
        "Choose where an endpoint's new volumes are created",
    )
};

const VOLUME_SCHEDULE: Noun = Noun {
    aliases: &["schedule", "schedules"],
    filters: &["--endpoint", "--limit"],
    delete: Ok("volume schedule delete"),
    verbs: &[("list", "volume schedule list"), ("set", "volume schedule set")],
    ..noun(
        Kind::VolumeSchedules,
        "volume-schedule",
        "volume-schedules",
        "Schedule snapshots and backups of volumes",
    )
};

const REPLACED_DISK: Noun = Noun {
    filters: &[],
    delete: Ok("replaced-disk delete"),
    ..noun(
        Kind::ReplacedDisks,
        "replaced-disk",
        "replaced-disks",
        "Bring back the disks that failovers and restores replaced",
    )
};

/// With `--endpoint`, its verbs mean those of [`CONTAINER_NETWORK`].
const NETWORK: Noun = Noun {
    filters: &["--host", "--endpoint", "--label", "--limit"],
    events: &["host"],
    delete: Ok("network delete"),
    ..noun(
        Kind::Networks,
        "network",
        "networks",
        "Show the hosts' networks, or with --endpoint manage container networks",
    )
};

const ENDPOINT_NETWORK: Noun = Noun {
    filters: SEARCHED_IN_ENDPOINT,
    delete: Ok("endpoint-network delete"),
    ..noun(
        Kind::EndpointNetworks,
        "endpoint-network",
        "endpoint-networks",
        "Show and delete the networks that `docker network ls` lists",
    )
};

const CONTAINER_NETWORK: Noun = Noun {
    filters: &["--endpoint", "--limit"],
    delete: Ok("network delete"),
    verbs: &[("set", "network set")],
    ..noun(
        Kind::ContainerNetworks,
        "container-network",
        "container-networks",
        "Offer the hosts' networks to an endpoint",
    )
};

const ENDPOINT: Noun = Noun {
    filters: SEARCHED,
    events: &["endpoint", "image", "container-vm", "placement"],
    delete: Ok("endpoint delete"),
    ..noun(Kind::Endpoints, "endpoint", "endpoints", "Manage the endpoints of tenants")
};

const USER: Noun = Noun {
    filters: &[],
    delete: Ok("user remove"),
    ..noun(Kind::Users, "user", "users", "Show and remove the holders of certificates and tokens")
};

const TOKEN: Noun = Noun {
    delete: Ok("token revoke"),
    ..noun(Kind::Tokens, "token", "tokens", "Create and revoke tokens")
};
