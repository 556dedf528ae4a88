//! Tests of all configuration sources and validation errors.

use super::*;
use std::io::Write;

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn read<C: Configuration>(
    text: &str,
    environment: &[(&str, &str)],
    overrides: &[&str],
) -> Result<C, String> {
    let environment =
        environment.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    let overrides: Vec<String> = overrides.iter().map(|text| text.to_string()).collect();
    load_from::<C>(file(text).path(), environment, &overrides)
        .map_err(|error| format!("{:#}", anyhow::Error::from(error)))
}

/// Returns the role's example with its optional keys uncommented.
fn full(role: Role) -> String {
    fn line(line: &str) -> &str {
        line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line)
    }
    role.example().lines().flat_map(|text| [line(text), "\n"]).collect()
}

fn scheduler(environment: &[(&str, &str)], overrides: &[&str]) -> Result<SchedulerConfig, String> {
    let peers = "peers = { 2 = \"192.0.2.2:7121\", 3 = \"192.0.2.3:7121\", ";
    read(&full(Role::Scheduler).replace("peers = { ", peers), environment, overrides)
}

#[test]
fn examples_are_valid_and_use_only_local_addresses() {
    for role in [Role::Scheduler, Role::Node, Role::Keeper, Role::Switch] {
        let mut live = role.example().lines().filter(|line| !line.starts_with('#'));
        assert_eq!(live.find(|line| line.contains("192.0.2.") || line.contains("example")), None);
        let example = file(role.example());
        role.check(example.path(), &[]).unwrap_or_else(|error| {
            panic!("{role}: {:#}", anyhow::Error::from(error));
        });
    }
}

/// The example configuration files serve as the reference documentation, so they must contain every
/// key.
#[test]
fn every_key_appears_in_example_file() {
    fn keys(prefix: &str, value: &toml::Value, found: &mut std::collections::BTreeSet<String>) {
        if let toml::Value::Table(table) = value {
            for (key, value) in table {
                found.insert(format!("{prefix}{key}"));
                keys(&format!("{prefix}{key}."), value, found);
            }
        } else if let toml::Value::Array(items) = value {
            items.iter().for_each(|item| keys(prefix, item, found));
        }
    }
    fn check<C: Configuration + serde::Serialize>() {
        let text = &full(C::ROLE);
        let (mut documented, mut known) = Default::default();
        keys("", &text.parse::<toml::Table>().unwrap().into(), &mut documented);
        let parsed: C = read(text, &[], &[]).unwrap();
        keys("", &toml::Value::try_from(&parsed).unwrap(), &mut known);
        assert_eq!(documented, known, "{}", C::ROLE);
    }
    check::<SchedulerConfig>();
    check::<NodeConfig>();
    check::<KeeperConfig>();
    check::<SwitchConfig>();
}

#[test]
fn configuration_round_trips_through_toml() {
    let read_first = scheduler(&[], &[]).unwrap();
    let written = toml::to_string(&read_first).unwrap();
    assert_eq!(read::<SchedulerConfig>(&written, &[], &[]).unwrap(), read_first);
    let node: NodeConfig = read(&full(Role::Node), &[], &[]).unwrap();
    let written = toml::to_string(&node).unwrap();
    assert_eq!(read::<NodeConfig>(&written, &[], &[]).unwrap(), node);
}

#[test]
fn environment_overrides_file_and_flag_overrides_both() {
    let environment = [("BERTH__API__LISTEN", "127.0.0.1:9001"), ("BERTH__REPLICA", "2")];
    let config = scheduler(&environment, &[]).unwrap();
    assert_eq!(config.api.listen.port(), 9001);
    assert_eq!(config.replica, 2);
    let config = scheduler(&environment, &["api.listen=127.0.0.1:9002"]).unwrap();
    assert_eq!(config.api.listen.port(), 9002);
    assert_eq!(config.replica, 2);
}

#[test]
fn unrelated_environment_variables_are_ignored() {
    scheduler(&[("BERTH_LOG", "debug"), ("BERTH_API", "x"), ("API__LISTEN", "x")], &[]).unwrap();
}

#[test]
fn unknown_key_is_refused_from_every_source() {
    let in_file = format!("surprise = 1\n{}", Role::Scheduler.example());
    let nested = Role::Scheduler.example().replace("[nodes]", "[nodes]\nsurprise = 1");
    for error in [
        read::<SchedulerConfig>(&in_file, &[], &[]).unwrap_err(),
        read::<SchedulerConfig>(&nested, &[], &[]).unwrap_err(),
        scheduler(&[("BERTH__NODES__SURPRISE", "1")], &[]).unwrap_err(),
        scheduler(&[], &["docker.surprise=1"]).unwrap_err(),
    ] {
        assert!(error.contains("surprise"), "{error}");
    }
    assert!(scheduler(&[], &["nonsense"]).is_err());
}

#[test]
fn plain_http_is_allowed_only_on_loopback() {
    for key in ["api", "docker"] {
        let listen = format!("{key}.listen=192.0.2.1:80");
        let error = scheduler(&[], &[&listen]).unwrap_err();
        assert!(error.contains("loopback only"), "{error}");
        scheduler(&[], &[&listen, &format!("{key}.tls=true")]).unwrap();
    }
    let implied = Role::Scheduler.example().to_owned();
    let config: SchedulerConfig = read(&implied, &[], &["api.listen=[::]:80"]).unwrap();
    assert!(config.api.listener("api").unwrap().tls);
    assert!(!config.docker.listener().listener("docker").unwrap().tls);
}

#[test]
fn replica_missing_from_peers_is_refused() {
    assert!(scheduler(&[], &["replica=4"]).unwrap_err().contains("raft.peers"));
}

#[test]
fn replica_without_peers_is_valid_for_joining() {
    let text = Role::Scheduler.example();
    let without: String = text
        .lines()
        .filter(|line| !line.starts_with("peers"))
        .map(|line| format!("{line}\n"))
        .collect();
    let joining: SchedulerConfig = read(&without, &[], &["replica=4"]).unwrap();
    assert!(joining.peers().unwrap().is_empty());
}

#[test]
fn loading_node_config_rejects_relative_run_directory() {
    let text = Role::Node.example().replace("run_directory = \"/run", "run_directory = \"run");
    assert!(read::<NodeConfig>(&text, &[], &[]).unwrap_err().contains("run_directory"));
}

#[test]
fn missing_file_error_includes_path() {
    let error = load::<SwitchConfig>(Path::new("/no/such/file.toml"), &[]).unwrap_err();
    assert!(error.to_string().contains("/no/such/file.toml"), "{error}");
}

#[test]
fn host_names_are_accepted_in_place_of_addresses() {
    let with_host_names = |role: Role| {
        full(role).replace("127.0.0.1:", "localhost:").replace("198.51.100.7", "localhost")
    };
    let (text, same) = (with_host_names(Role::Scheduler), full(Role::Scheduler));
    assert_eq!(read::<SchedulerConfig>(&text, &[], &[]), read(&same, &[], &[]));
    let (text, same) = (with_host_names(Role::Switch), full(Role::Switch));
    assert_eq!(read::<SwitchConfig>(&text, &[], &[]), read(&same, &[], &[]));
    let node: NodeConfig =
        read(&with_host_names(Role::Node), &[], &["stream_advertise=localhost:9"]).unwrap();
    assert_eq!(node.schedulers[&1].to_string(), "127.0.0.1:7131");
    assert_eq!(node.stream_advertise.unwrap(), "127.0.0.1:9");
    assert!(node.closed.contains(&"127.0.0.1".to_owned()), "{:?}", node.closed);
    let error = scheduler(&[], &["api.listen=localhost"]).unwrap_err();
    assert!(error.contains("api.listen") && error.contains("HOST:PORT"), "{error}");
}
