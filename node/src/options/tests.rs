//! Tests that valid options are accepted and that each error names the invalid option.

use super::*;
use berth_model::cluster::host::NumaNode;
use berth_model::{Bytes, MilliCpus, Resources};
use std::path::Path;

fn options() -> Options {
    let json = serde_json::json!({
        "host_id": HostId::from_bytes([1; 16]),
        "host_name": "host-1",
        "cluster": "main",
        "schedulers": { "1": "127.0.0.1:7001", "2": "127.0.0.1:7002" },
        "tls": { "ca": "/c/ca.pem", "certificate": "/c/n.pem", "key": "/c/n.key" },
        "stream_listen": "127.0.0.1:7100",
        "metrics_listen": "127.0.0.1:7101",
        "run_directory": "/run/berth/h1",
        "state_directory": "/var/lib/berth/h1",
        "assets_directory": "/usr/lib/berth",
        "datastores": [{ "name": "local-1", "path": "/srv/local" }],
    });
    serde_json::from_value(json).unwrap()
}

fn check(change: impl FnOnce(&mut Options)) -> Result<Settings, String> {
    let mut options = options();
    change(&mut options);
    options.validate().map_err(|error| error.to_string())
}

#[test]
fn valid_options_convert_to_settings() {
    let settings = check(|_| ()).unwrap();
    assert_eq!(settings.schedulers.len(), 2);
    assert_eq!(settings.reserve_memory, Bytes::mib(512));
    assert_eq!(settings.guest_egress, GuestEgress::LoopbackProtected);
}

#[test]
fn options_round_trip_through_json() {
    let text = serde_json::to_string(&options()).unwrap();
    assert_eq!(serde_json::from_str::<Options>(&text).unwrap(), options());
}

#[test]
fn unknown_option_is_refused() {
    let mut json = serde_json::to_value(options()).unwrap();
    json["colour"] = "blue".into();
    assert!(serde_json::from_value::<Options>(json).is_err());
}

#[test]
fn validation_error_names_invalid_option() {
    let refused = |change: fn(&mut Options)| check(change).unwrap_err();
    assert!(refused(|o| o.schedulers.clear()).contains("`schedulers`"));
    assert!(refused(|o| o.host_name = "a b".into()).contains("`host_name`"));
    assert!(refused(|o| o.run_directory = "run".into()).contains("`run_directory`"));
    assert!(refused(|o| o.limits.streams = 0).contains("`limits.streams`"));
    for server in ["/dev/log", "unix://log", "udp://127.0.0.1", "tcp://:514"] {
        let error = check(|o| o.syslog.servers = vec![server.to_owned()]).unwrap_err();
        assert!(error.contains("`syslog.servers`") && error.contains(server), "{error}");
    }
    assert!(refused(|o| o.stream_advertise = Some("host".into())).contains("advertise"));
    assert!(refused(|o| o.stream_listen = "0.0.0.0:1".parse().unwrap()).contains("listen"));
    assert!(refused(|o| o.datastores.push(o.datastores[0].clone())).contains("duplicate"));
    assert!(refused(|o| o.capacity.memory_mib = Some(100)).contains("capacity.memory_mib"));
}

#[test]
fn backup_store_names_are_validated_and_secrets_are_not_logged() {
    let store = |name: &str| BackupStoreOptions {
        key_file: None,
        name: name.into(),
        url: "s3://backups".into(),
        options: BTreeMap::from([("secret_access_key".into(), "hush".into())]),
    };
    let with = |names: &[&str]| {
        let stores = names.iter().copied().map(store).collect();
        check(|options| options.backup_stores = stores)
    };
    let settings = with(&["vault", "attic"]).unwrap();
    let logged = format!("{settings:?}");
    assert!(logged.contains("secret_access_key") && !logged.contains("hush"), "{logged}");
    let long = "x".repeat(50);
    for invalid in [&["a/b"][..], &["vault", "vault"], &[&long]] {
        assert!(with(invalid).unwrap_err().contains("`backup_stores"), "{invalid:?}");
    }
}

#[test]
fn backup_store_options_accept_booleans_and_integers() {
    let options =
        serde_json::json!({"allow_http": true, "pool_max_idle_per_host": 4, "region": "a"});
    let store = serde_json::json!({"name": "vault", "url": "s3://backups", "options": options});
    let store: BackupStoreOptions = serde_json::from_value(store).unwrap();
    assert_eq!(Vec::from_iter(store.options.into_values()), ["true", "4", "a"]);
}

#[test]
fn placement_options_are_bounded_and_errors_name_the_option() {
    let settings = check(|options| {
        options.domain = vec!["zone=a".into(), "rack=r17".into()];
        options.networks = vec!["dmz".into()];
        options.resources = BTreeMap::from([("gpu".into(), 2)]);
        options.datastores[0].class = "ssd".into();
    })
    .unwrap();
    let level = |level: &str, name: &str| (level.to_owned(), name.to_owned());
    assert_eq!(settings.domain, [level("zone", "a"), level("rack", "r17")]);
    assert_eq!(settings.cgroup_parent, Path::new("/"));
    let refused = |change: fn(&mut Options)| check(change).unwrap_err();
    for (text, change) in [
        ("`domain`", (|o| o.domain = vec!["rack".into()]) as fn(&mut Options)),
        ("`domain`", |o| o.domain = vec!["rack=".into()]),
        ("level `rack`", |o| o.domain = vec!["rack=a".into(), "rack=b".into()]),
        ("8 levels", |o| o.domain = (0..9).map(|n| format!("l{n}=x")).collect()),
        ("`networks`", |o| o.networks = vec!["a b".into()]),
        ("name `dmz`", |o| o.networks = vec!["dmz".into(), "dmz".into()]),
        ("`resources`", |o| o.resources = BTreeMap::from([("gpu".into(), 0)])),
        ("`resources`", |o| o.resources = BTreeMap::from([("g/pu".into(), 1)])),
        ("64 entries", |o| o.networks = (0..65).map(|n| format!("n{n}")).collect()),
        ("`labels`", |o| o.labels = BTreeMap::from([("a=b".into(), "c".into())])),
        ("`labels`", |o| o.labels = BTreeMap::from([("a".into(), "\n".into())])),
        ("`datastores.class`", |o| o.datastores[0].class = "x".repeat(64)),
        ("`cgroup_parent`", |o| o.cgroup_parent = "/a/../b".into()),
        ("`cgroup_parent`", |o| o.cgroup_parent = "a".into()),
    ] {
        let error = refused(change);
        assert!(error.contains(text), "{error} does not mention {text}");
    }
}

#[test]
fn blocked_destination_must_be_address_or_subnet() {
    let with = |closed: &[&str]| {
        let closed = closed.iter().map(|text| (*text).to_owned()).collect();
        check(|options| options.closed = closed).map(|settings| settings.closed)
    };
    let closed = with(&["192.0.2.0/28", "198.51.100.7", "2001:db8::7"]).unwrap();
    assert_eq!(closed.subnets, ["192.0.2.0/28".parse().unwrap()].into());
    let addresses = ["198.51.100.7", "2001:db8::7"].map(|text| text.parse().unwrap());
    assert_eq!(closed.addresses, addresses.into());
    for invalid in ["192.0.2.1/28", "192.0.2.0/31", "2001:db8::/64", "example.net", ""] {
        let error = with(&[invalid]).unwrap_err();
        assert!(error.contains("`closed`") && error.contains(invalid), "{error}");
    }
}

#[test]
fn numa_override_requires_simulated_hypervisor() {
    let node = NumaOptions { id: 1, cpu_milli: 2000, memory_mib: 1024 };
    let simulated = |options: &mut Options| {
        options.hypervisor = HypervisorKind::Simulated;
        options.capacity.numa = vec![node];
    };
    let settings = check(simulated).unwrap();
    let capacity = Resources { cpu: MilliCpus(2000), memory: Bytes::gib(1) };
    assert_eq!(settings.numa, [NumaNode { id: 1, capacity }]);
    let real = check(|options| options.capacity.numa = vec![node]).unwrap_err();
    assert!(real.contains("`capacity.numa`") && real.contains("simulated"), "{real}");
    let twice = check(|options| {
        simulated(options);
        options.capacity.numa.push(node);
    });
    assert!(twice.unwrap_err().contains("id `1`"));
}
