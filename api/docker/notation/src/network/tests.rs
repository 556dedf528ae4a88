//! Tests of the translation of networks in both directions.

use super::*;
use berth_model::network::ExternalNetwork;
use berth_model::{Meta, Subnet6};

const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);

fn web() -> Network {
    Network {
        id: NetworkId::from_bytes([3; 32]),
        name: "web".to_owned(),
        subnet: "172.18.0.0/16".parse().unwrap(),
        gateway: Ipv4Addr::new(172, 18, 0, 1),
        range: "172.18.5.0/24".parse().unwrap(),
        reserved: [("router".to_owned(), Ipv4Addr::new(172, 18, 0, 9))].into(),
        internal: true,
        mtu: MTU,
        planned: true,
        options: BTreeMap::new(),
        meta: Meta {
            endpoint: ENDPOINT,
            created: 1,
            modified: 1,
            created_at: Timestamp(1_000),
            labels: [("app".to_owned(), "x".to_owned())].into(),
        },
        number: 1,
        trust: Trust::Open,
        subnet6: None,
        outer: None,
    }
}

#[test]
fn network_filters_select_matching_networks() {
    let web = web();
    let check = |text: &str, is_used| {
        let filters = Filters::parse(text, FILTERS).unwrap();
        let all = all(ENDPOINT, std::iter::once(&web), true);
        let found = all.into_iter().filter(|one| one.passes(&filters, is_used).unwrap());
        found.map(|one| one.name.to_owned()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(check("", false), "bridge web none");
    assert_eq!(check(r#"{"name":["on"]}"#, false), "none");
    assert_eq!(check(r#"{"type":["custom"]}"#, false), "web");
    assert_eq!(check(r#"{"driver":{"bridge":true}}"#, false), "bridge web");
    assert_eq!(check(r#"{"label":["app=x"]}"#, false), "web");
    assert_eq!(check(r#"{"dangling":["true"]}"#, false), "web");
    assert_eq!(check(r#"{"dangling":["true"]}"#, true), "");
    assert_eq!(check(r#"{"dangling":["false"]}"#, false), "bridge none");
}

#[test]
fn inspect_shows_settings_from_network_creation() {
    let web = web();
    let all = all(ENDPOINT, std::iter::once(&web), true);
    let shown = all[1].show(Timestamp(0), std::iter::empty());
    assert_eq!(
        shown["IPAM"]["Config"],
        json!([{
            "Subnet": "172.18.0.0/16", "Gateway": "172.18.0.1", "IPRange": "172.18.5.0/24",
            "AuxiliaryAddresses": {"router": "172.18.0.9"},
        }])
    );
    assert_eq!((&shown["Internal"], &shown["Labels"]), (&json!(true), &json!({"app": "x"})));
}

#[test]
fn container_network_reports_external_driver() {
    let outer = ExternalNetwork { uplink: "lan".to_owned(), dhcp: false, dns: Vec::new() };
    let lan = Network { outer: Some(outer), ..web() };
    let all = all(ENDPOINT, std::iter::once(&lan), true);
    assert_eq!(all[1].show(Timestamp(0), std::iter::empty())["Driver"], "external");
}

#[test]
fn inspect_shows_ipv4_and_ipv6_subnets() {
    let subnet6 = Some("fd00:1::/64".parse().unwrap());
    let web = Network { subnet6, range: "172.18.0.0/16".parse().unwrap(), ..web() };
    let all = all(ENDPOINT, std::iter::once(&web), true);
    let shown = all[1].show(Timestamp(0), std::iter::empty());
    assert_eq!(shown["EnableIPv6"], true);
    let second = json!({"Subnet": "fd00:1::/64", "Gateway": "fd00:1::ac12:1"});
    assert_eq!(shown["IPAM"]["Config"][1], second);
}

#[test]
fn bridge_network_has_same_id_before_and_after_creation() {
    let listed = all(ENDPOINT, std::iter::empty(), true)[0];
    assert_eq!(listed.id, default_network(ENDPOINT).id);
    assert_ne!(listed.id, default_network(EndpointId::SYSTEM).id);
}

fn read(extra_fields: Value) -> Result<NewNetwork, Invalid> {
    let mut body = json!({"Name": "web"});
    for (name, value) in extra_fields.as_object().into_iter().flatten() {
        body[name] = value.clone();
    }
    let id = NetworkId::from_bytes([3; 32]);
    NetworkRequest::read(body).and_then(|request| request.new_network(id))
}

fn check(extra_fields: Value) -> String {
    match read(extra_fields) {
        Ok(new) => {
            let subnet = new.subnet.map(|subnet| subnet.to_string()).unwrap_or_default();
            format!("{subnet} {}", new.mtu)
        }
        Err(invalid) => invalid.to_string(),
    }
}

#[test]
fn invalid_subnet_configurations_are_refused() {
    let check = |config: Value| check(json!({"IPAM": {"Config": config}}));
    assert_eq!(check(json!(null)), " 1400");
    assert_eq!(check(json!([{"Subnet": "10.5.0.0/24", "Gateway": ""}])), "10.5.0.0/24 1400");
    assert!(check(json!([{"Subnet": "10.5.0.1/24"}])).starts_with("invalid subnet"));
    assert!(check(json!([{"Gateway": "10.5.0.1"}])).contains("specify it with --subnet"));
    let two = json!([{"Subnet": "10.5.0.0/24"}, {"Subnet": "10.6.0.0/24"}]);
    assert!(check(two).starts_with("a network has at most one IPv4 subnet"));
}

#[test]
fn ipv6_is_enabled_by_flag_or_explicit_subnet() {
    let subnet6 = |extra_fields: Value| read(extra_fields).map(|new| new.subnet6);
    let auto_subnet = Subnet6 { address: std::net::Ipv6Addr::UNSPECIFIED, prefix: 64 };
    assert_eq!(subnet6(json!({"EnableIPv6": true})), Ok(Some(auto_subnet)));
    assert_eq!(subnet6(json!({"EnableIPv6": false})), Ok(None));
    let configs = json!([{"Subnet": "10.5.0.0/24"}, {"Subnet": "fd00:1::/64"}]);
    for enable_ipv6 in [true, false] {
        let explicit_subnet =
            subnet6(json!({"EnableIPv6": enable_ipv6, "IPAM": {"Config": configs}}));
        assert_eq!(explicit_subnet, Ok(Some("fd00:1::/64".parse().unwrap())));
    }
    let gateway = json!([{"Subnet": "fd00:1::/64", "Gateway": "fd00:1::1"}]);
    assert!(check(json!({"IPAM": {"Config": gateway}})).starts_with(
        "IPv6 addresses, including the \
         gateway's, are derived"
    ));
    let narrow = json!([{"Subnet": "fd00:1::/112"}]);
    assert!(check(json!({"IPAM": {"Config": narrow}})).contains("a prefix from 48 to 96"));
}

#[test]
fn icc_option_sets_inter_container_trust() {
    let trust = |value: &str| read(json!({"Options": {ICC_OPTION: value}})).map(|new| new.trust);
    assert_eq!((trust("true"), trust("False")), (Ok(Trust::Open), Ok(Trust::Published)));
    assert!(trust("no").unwrap_err().to_string().contains("use true or false"));
}

#[test]
fn only_supported_drivers_and_options_are_accepted() {
    let driver = |driver: &str| check(json!({"Driver": driver}));
    assert_eq!(driver("bridge"), " 1400");
    for operator_driver in ["macvlan", "ipvlan", "external"] {
        assert!(driver(operator_driver).contains("berth network set"), "{operator_driver}");
    }
    for (driver, scope, expected) in [
        ("overlay", "", Some(true)),
        ("", "swarm", Some(true)),
        ("bridge", "local", Some(false)),
        ("bridge", "swarm", None),
        ("overlay", "local", None),
    ] {
        let new = read(json!({"Driver": driver, "Scope": scope})).ok();
        assert_eq!(new.map(|new| is_overlay(&new.options)), expected, "{driver} {scope}");
    }
    assert_eq!(driver("weave"), "plugin \"weave\" not found");
    let option = |name: &str, value: &str| check(json!({"Options": {name: value}}));
    assert_eq!(option(MTU_OPTION, "1300"), " 1300");
    let mtu_error = "a network's MTU is at most 1400, because frames between hosts are encrypted; leave the \
         option out";
    assert_eq!(option(MTU_OPTION, "1500"), mtu_error);
    assert_eq!(option(MTU_OPTION, "70000"), mtu_error);
    assert!(option(MTU_OPTION, "x").starts_with("invalid MTU"));
    for own in ["berth.frob", ATTACHABLE] {
        assert!(option(own, "1").starts_with("unknown network option"), "{own}");
    }
    assert!(check(json!({"Name": "a b"})).starts_with("invalid network name"));
}

#[test]
fn bridge_options_are_honoured_ignored_or_refused() {
    let treatment = |name: &str, value: &str, internal: bool| {
        let name = format!("com.docker.network.{name}");
        match read(json!({"Internal": internal, "Options": {name.as_str(): value}})) {
            Ok(new) => {
                assert_eq!(new.options[&name], value);
                ignored_options_warning(&new).map_or("honoured", |_| "ignored")
            }
            Err(invalid) => {
                let text = invalid.to_string();
                assert!(text.contains(&name) && text.contains("; "), "{text}");
                "refused"
            }
        }
    };
    for (name, value, ordinary, internal) in [
        ("driver.mtu", "1300", "honoured", "honoured"),
        ("bridge.enable_icc", "0", "honoured", "honoured"),
        ("enable_ipv6", "true", "honoured", "honoured"),
        ("enable_ipv4", "true", "honoured", "honoured"),
        ("enable_ipv4", "false", "refused", "refused"),
        ("container_iface_prefix", "eth", "honoured", "honoured"),
        ("container_iface_prefix", "net", "refused", "refused"),
        ("bridge.name", "br-mail", "ignored", "ignored"),
        ("bridge.default_bridge", "false", "ignored", "ignored"),
        ("bridge.trusted_host_interfaces", "eth1", "ignored", "ignored"),
        ("bridge.frob", "1", "ignored", "ignored"),
        ("bridge.enable_ip_masquerade", "True", "honoured", "ignored"),
        ("bridge.enable_ip_masquerade", "false", "refused", "ignored"),
        ("bridge.inhibit_ipv4", "false", "honoured", "ignored"),
        ("bridge.inhibit_ipv4", "true", "refused", "ignored"),
        ("bridge.host_binding_ipv4", "0.0.0.0", "honoured", "ignored"),
        ("bridge.host_binding_ipv4", "127.0.0.1", "refused", "ignored"),
        ("host_ipv4", "192.0.2.1", "refused", "ignored"),
        ("bridge.gateway_mode_ipv4", "nat", "honoured", "ignored"),
        ("bridge.gateway_mode_ipv4", "nat-unprotected", "ignored", "ignored"),
        ("bridge.gateway_mode_ipv4", "isolated", "refused", "ignored"),
        ("bridge.gateway_mode_ipv6", "routed", "refused", "ignored"),
    ] {
        let found = [false, true].map(|is_internal| treatment(name, value, is_internal));
        assert_eq!(found, [ordinary, internal], "{name}={value}");
    }
}

#[test]
fn warning_names_only_ignored_options() {
    let options = json!({"frob": "1", "berth.keep-addresses": "all", MTU_OPTION: "1300"});
    let new = read(json!({"Attachable": true, "Options": options})).unwrap();
    let warning = ignored_options_warning(&new).unwrap();
    assert_eq!(warning, r#"options ["frob"] have no effect in berth"#);
}

#[test]
fn ipv6_option_applies_unless_request_has_ipv6_field() {
    let has_ipv6 = |field: Value| {
        let options = json!({"com.docker.network.enable_ipv6": "true"});
        read(json!({"EnableIPv6": field, "Options": options})).unwrap().subnet6.is_some()
    };
    assert!(has_ipv6(Value::Null));
    assert!(!has_ipv6(json!(false)));
}
