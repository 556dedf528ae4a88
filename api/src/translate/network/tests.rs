//! Tests of the translation of networks in both directions.

use super::request::{GIVEN_OPTIONS, ICC_OPTION, MTU_OPTION};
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
fn filters_select() {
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
fn a_network_is_shown_with_what_it_was_made_with() {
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
fn a_container_network_is_one_of_another_driver() {
    let outer = ExternalNetwork { uplink: "lan".to_owned(), dhcp: false, dns: Vec::new() };
    let lan = Network { outer: Some(outer), ..web() };
    let all = all(ENDPOINT, std::iter::once(&lan), true);
    assert_eq!(all[1].show(Timestamp(0), std::iter::empty())["Driver"], "external");
}

#[test]
fn both_subnets_are_shown() {
    let subnet6 = Some("fd00:1::/64".parse().unwrap());
    let web = Network { subnet6, range: "172.18.0.0/16".parse().unwrap(), ..web() };
    let all = all(ENDPOINT, std::iter::once(&web), true);
    let shown = all[1].show(Timestamp(0), std::iter::empty());
    assert_eq!(shown["EnableIPv6"], true);
    let second = json!({"Subnet": "fd00:1::/64", "Gateway": "fd00:1::ac12:1"});
    assert_eq!(shown["IPAM"]["Config"][1], second);
}

#[test]
fn the_default_network_keeps_the_id_that_it_is_listed_by() {
    let listed = all(ENDPOINT, std::iter::empty(), true)[0];
    assert_eq!(listed.id, default_network(ENDPOINT).id);
    assert_ne!(listed.id, default_network(EndpointId::SYSTEM).id);
}

fn read(more: Value) -> Result<NewNetwork, Invalid> {
    let mut body = json!({"Name": "web"});
    for (name, value) in more.as_object().into_iter().flatten() {
        body[name] = value.clone();
    }
    let id = NetworkId::from_bytes([3; 32]);
    NetworkRequest::read(body).and_then(|request| request.new_network(id))
}

fn check(more: Value) -> String {
    match read(more) {
        Ok(new) => {
            let subnet = new.subnet.map(|subnet| subnet.to_string()).unwrap_or_default();
            format!("{subnet} {}", new.mtu)
        }
        Err(invalid) => invalid.to_string(),
    }
}

#[test]
fn subnets_are_read_strictly() {
    let check = |config: Value| check(json!({"IPAM": {"Config": config}}));
    assert_eq!(check(json!(null)), " 1400");
    assert_eq!(check(json!([{"Subnet": "10.5.0.0/24", "Gateway": ""}])), "10.5.0.0/24 1400");
    assert!(check(json!([{"Subnet": "10.5.0.1/24"}])).starts_with("invalid subnet"));
    assert!(check(json!([{"Gateway": "10.5.0.1"}])).contains("specify it with --subnet"));
    let two = json!([{"Subnet": "10.5.0.0/24"}, {"Subnet": "10.6.0.0/24"}]);
    assert!(check(two).starts_with("a network has at most one IPv4 subnet"));
}

#[test]
fn a_network_has_ipv6_if_that_or_a_subnet_of_it_is_asked_for() {
    let subnet6 = |more: Value| read(more).map(|new| new.subnet6);
    let drawn = Subnet6 { address: std::net::Ipv6Addr::UNSPECIFIED, prefix: 64 };
    assert_eq!(subnet6(json!({"EnableIPv6": true})), Ok(Some(drawn)));
    assert_eq!(subnet6(json!({"EnableIPv6": false})), Ok(None));
    let configs = json!([{"Subnet": "10.5.0.0/24"}, {"Subnet": "fd00:1::/64"}]);
    for asked in [true, false] {
        let named = subnet6(json!({"EnableIPv6": asked, "IPAM": {"Config": configs}}));
        assert_eq!(named, Ok(Some("fd00:1::/64".parse().unwrap())));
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
fn containers_may_be_kept_from_each_other() {
    let trust = |value: &str| read(json!({"Options": {ICC_OPTION: value}})).map(|new| new.trust);
    assert_eq!((trust("true"), trust("False")), (Ok(Trust::Open), Ok(Trust::Published)));
    assert!(trust("no").unwrap_err().to_string().contains("use true or false"));
}

#[test]
fn drivers_and_options_are_those_that_are_there() {
    let driver = |driver: &str| check(json!({"Driver": driver}));
    assert_eq!(driver("bridge"), " 1400");
    for of_operators in ["macvlan", "ipvlan", "external"] {
        assert!(driver(of_operators).contains("berth network set"), "{of_operators}");
    }
    assert_eq!(driver("overlay"), "bridge networks already span all hosts; use driver bridge");
    assert_eq!(driver("weave"), "plugin \"weave\" not found");
    let option = |name: &str, value: &str| check(json!({"Options": {name: value}}));
    assert_eq!(option(MTU_OPTION, "1300"), " 1300");
    let most = "a network's MTU is at most 1400, because frames between hosts are encrypted; leave the \
         option out";
    assert_eq!(option(MTU_OPTION, "1500"), most);
    assert_eq!(option(MTU_OPTION, "70000"), most);
    assert!(option(MTU_OPTION, "x").starts_with("invalid MTU"));
    for (name, value) in GIVEN_OPTIONS {
        assert_eq!(option(name, value), " 1400");
        assert!(option(name, "other").contains(name));
    }
    assert!(option("frob", "1").starts_with("unknown network option \"frob\""));
    assert!(check(json!({"Name": "a b"})).starts_with("invalid network name"));
}
