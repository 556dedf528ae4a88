//! Tests of endpoint policies: port ranges, image and network quotas, and tokens per endpoint.

mod events;
mod removal;

use super::super::Fleet;
use super::super::testing::*;
use super::networks::{host_ports, remove_network, start};
use super::tokens::{create, new_token};
use berth_model::change::Answer;
use berth_model::command::{NewImage, NewToken, RemovedImage};
use berth_model::rejection::{NameKind, QuotaKind};
use berth_model::{
    Access, Bytes, Change, ClusterId, CommandBody, EndpointId, EndpointPolicy, FeatureLevel, Grant,
    ImageId, Rejection, Timestamp,
};

pub(super) fn set_policy(endpoint: EndpointId, policy: EndpointPolicy) -> CommandBody {
    CommandBody::SetEndpointPolicy { endpoint, policy: Box::new(policy), image_store: None }
}

/// Replaces the fleet with its decoded snapshot, which must have the same state hash.
pub(super) fn reload(cell: &mut Cell) {
    let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    cell.fleet = decoded;
}

fn apply_as(cell: &mut Cell, endpoint: EndpointId, body: CommandBody) -> Answer {
    cell.apply_command(command(endpoint, body))
}

/// Applies a command without the invariant check, which is too slow for thousands of commands.
fn apply_unchecked(cell: &mut Cell, body: CommandBody) {
    cell.index += 1;
    cell.fleet.apply(cell.index, Timestamp(cell.time), command(ENDPOINT, body)).unwrap();
}

/// Returns a cell with one host and two endpoints that both have the image. `ENDPOINT` has network
/// 1, and `OTHER_ENDPOINT` has network 2.
fn two_tenants(level: FeatureLevel) -> Cell {
    let mut cell = Cell::new();
    cell.raise_level(level);
    cell.host(1, Cell::mobile_facts(1));
    for (n, endpoint) in [(1, ENDPOINT), (2, OTHER_ENDPOINT)] {
        apply_as(&mut cell, endpoint, new_image(&["busybox:latest"], 100)).unwrap();
        let network = CommandBody::CreateNetwork(Box::new(new_network(n)));
        apply_as(&mut cell, endpoint, network).unwrap();
    }
    cell
}

fn ranges(texts: &[&str]) -> EndpointPolicy {
    let ports = texts.iter().map(|text| text.parse().unwrap()).collect();
    EndpointPolicy { ports, ..EndpointPolicy::default() }
}

/// Starts a new container that publishes one host port from the range `among`. Returns the port or
/// the error text.
fn publish(cell: &mut Cell, owner: EndpointId, n: u8, among: (u16, u16)) -> Result<u16, String> {
    let network = if owner == ENDPOINT { 1 } else { 2 };
    let spec = attached(vec![nic(network)], vec![port(among.0, among.1)]);
    apply_as(cell, owner, new_container(n, spec)).unwrap();
    cell.place(n, berth_model::command::Decision::Datastore(store_id(100))).unwrap();
    apply_as(cell, owner, start(n)).map_err(|rejection| rejection.to_string())?;
    Ok(host_ports(cell, n)[0])
}

fn token(n: u8, endpoint: EndpointId, name: &str) -> CommandBody {
    let new = new_token(n, Grant::Api(Access::Operator));
    create(NewToken { endpoint, name: name.to_owned(), ..new })
}

#[test]
fn condition_on_an_image_may_name_the_endpoints_own_record() {
    let mut cell = Cell::shared(1);
    let own = cell.fleet.image(ENDPOINT, IMAGE).unwrap().meta.modified;
    cell.apply_command(command(OTHER_ENDPOINT, new_image(&["busybox:latest"], 100))).unwrap();
    let record = |cell: &mut Cell, modified| {
        let subject = berth_model::Subject::Image(IMAGE);
        let condition = Some(berth_model::command::Condition { subject, modified });
        cell.apply_command(berth_model::Command {
            condition,
            ..command(ENDPOINT, new_image(&[], 100))
        })
    };
    assert!(matches!(record(&mut cell, own), Err(Rejection::ConditionFailed { .. })));
    cell.raise_level(FeatureLevel::EXTENSIONS);
    assert!(matches!(record(&mut cell, own - 1), Err(Rejection::ConditionFailed { .. })));
    record(&mut cell, own).unwrap();
}

#[test]
fn level_5_commands_are_refused_at_level_4() {
    let mut cell = two_tenants(FeatureLevel(4));
    for body in [
        set_policy(ENDPOINT, ranges(&["80"])),
        CommandBody::PurgeEndpoint { id: ENDPOINT, remove_volumes: false },
        CommandBody::SetFailoverClusters { cluster: CLUSTER, clusters: None },
        CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned: false },
        CommandBody::UndrainCluster { cluster: CLUSTER },
        CommandBody::Relocate(Box::default()),
    ] {
        let (needed, level) = (FeatureLevel::TENANTS, FeatureLevel(4));
        assert_eq!(cell.apply_as_system(body), Err(Rejection::LevelTooLow { needed, level }));
    }
    assert_eq!(cell.fleet.snapshot_version(), 5);
}

#[test]
fn endpoint_policy_needs_operator_and_existing_clusters_and_datastores() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    let policy = |clusters: &[ClusterId], default_cluster| {
        let clusters = clusters.iter().copied().collect();
        set_policy(ENDPOINT, EndpointPolicy { clusters, default_cluster, ..Default::default() })
    };
    let store = |n| CommandBody::SetEndpointPolicy {
        endpoint: ENDPOINT,
        policy: Box::default(),
        image_store: Some(store_id(n)),
    };
    let unknown = ClusterId::from_bytes([9; 16]);
    assert_eq!(cell.apply(policy(&[CLUSTER], None)), Err(Rejection::NoSuchEndpoint));
    for (body, text) in [
        (set_policy(EndpointId::from_bytes([9; 16]), ranges(&[])), "no such endpoint"),
        (policy(&[unknown], None), "no cluster named"),
        (policy(&[], Some(unknown)), "no cluster named"),
        (policy(&[CLUSTER], Some(OTHER_CLUSTER)), "must be one of the endpoint's clusters"),
        (set_policy(ENDPOINT, ranges(&["80-90", "85"])), "it overlaps 80-90"),
        (store(9), "no such datastore"),
    ] {
        let refusal = cell.apply_as_system(body).unwrap_err().to_string();
        assert!(refusal.contains(text), "{refusal}");
    }
    cell.apply_as_system(store(100)).unwrap();
    assert_eq!(cell.fleet.endpoint(ENDPOINT).unwrap().image_store, Some(store_id(100)));
    cell.apply_as_system(policy(&[OTHER_CLUSTER], None)).unwrap();
    assert_eq!(cell.apply_as_system(policy(&[OTHER_CLUSTER], None)), Ok(Change::Nothing));
    let removal = cell.apply_as_system(CommandBody::RemoveCluster { cluster: OTHER_CLUSTER });
    assert!(removal.unwrap_err().to_string().contains("the policy of endpoint default"));
}

#[test]
fn endpoint_publishes_only_within_assigned_port_ranges() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    cell.apply_as_system(set_policy(ENDPOINT, ranges(&["8000-8001", "9000"]))).unwrap();
    reload(&mut cell);
    let outside = publish(&mut cell, ENDPOINT, 1, (80, 80)).unwrap_err();
    assert!(outside.contains("may publish only 8000-8001, 9000"), "{outside}");
    assert_eq!(publish(&mut cell, ENDPOINT, 2, (7000, 8500)), Ok(8000));
    assert_eq!(publish(&mut cell, ENDPOINT, 3, (0, 0)), Ok(8001));
    assert_eq!(publish(&mut cell, ENDPOINT, 4, (0, 0)), Ok(9000));
    let exhausted = publish(&mut cell, ENDPOINT, 5, (0, 0)).unwrap_err();
    assert!(exhausted.contains("port is already allocated"), "{exhausted}");
}

#[test]
fn reserved_port_is_unavailable_to_other_endpoints_until_released() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    cell.apply_as_system(set_policy(ENDPOINT, ranges(&["8000-8009", "32768-32769"]))).unwrap();
    reload(&mut cell);
    let refusal = "Bind for 0.0.0.0:8009 failed: port is already allocated to another endpoint";
    assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 1, (8009, 8009)), Err(refusal.to_owned()));
    assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 2, (8000, 8020)), Ok(8010));
    assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 3, (0, 0)), Ok(32_770));
    cell.apply_as_system(set_policy(ENDPOINT, ranges(&[]))).unwrap();
    assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 4, (8009, 8009)), Ok(8009));
}

#[test]
fn port_ranges_of_different_endpoints_do_not_overlap() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    let mut reserve = |owner, range| cell.apply_as_system(set_policy(owner, ranges(&[range])));
    reserve(ENDPOINT, "8000-8009").unwrap();
    for range in ["8009-8020", "7000-8000", "8005", "1-65535"] {
        let refusal = reserve(OTHER_ENDPOINT, range).unwrap_err().to_string();
        assert!(refusal.contains("it overlaps 8000-8009 of endpoint default"), "{refusal}");
    }
    reserve(OTHER_ENDPOINT, "8010-8020").unwrap();
    reserve(ENDPOINT, "7990-8005").unwrap();
    reserve(OTHER_ENDPOINT, "8006-8020").unwrap();
}

#[test]
fn port_conflict_names_container_only_within_same_endpoint() {
    for (level, holder) in [(4, "container vm-1"), (5, "another endpoint")] {
        let mut cell = two_tenants(FeatureLevel(level));
        let conflict = |holder| {
            Err(format!("Bind for 0.0.0.0:80 failed: port is already allocated to {holder}"))
        };
        assert_eq!(publish(&mut cell, ENDPOINT, 1, (80, 80)), Ok(80));
        assert_eq!(publish(&mut cell, ENDPOINT, 2, (80, 80)), conflict("container vm-1"));
        assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 3, (80, 80)), conflict(holder));
    }
}

#[test]
fn image_quota_limits_count_and_total_size() {
    let image = |n: u8, mib| {
        let CommandBody::RecordImage(new) = new_image(&[], 100) else {
            unreachable!("expected RecordImage")
        };
        let (id, size) = (ImageId::from_bytes([n; 32]), Bytes::mib(mib));
        CommandBody::RecordImage(Box::new(NewImage { id, size, ..*new }))
    };
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    let (max_images, max_image_bytes) = (Some(2), Some(Bytes::mib(10)));
    let policy = EndpointPolicy { max_images, max_image_bytes, ..EndpointPolicy::default() };
    cell.apply_as_system(set_policy(ENDPOINT, policy)).unwrap();
    let [limit, used, needed] = [10, 4, 7].map(|mib| Bytes::mib(mib).0);
    let too_large = Rejection::QuotaExceeded { what: QuotaKind::ImageBytes, limit, used, needed };
    assert_eq!(cell.apply(image(2, 7)), Err(too_large));
    cell.apply(image(2, 6)).unwrap();
    reload(&mut cell);
    assert_eq!(cell.fleet.image_usage(ENDPOINT), (2, Bytes::mib(10)));
    let too_many =
        Rejection::QuotaExceeded { what: QuotaKind::Images, limit: 2, used: 2, needed: 1 };
    assert_eq!(cell.apply(image(3, 0)), Err(too_many.clone()));
    cell.apply(new_image(&["busybox:again"], 100)).unwrap();
    apply_as(&mut cell, OTHER_ENDPOINT, image(3, 100)).unwrap();

    // A removed image counts against the endpoint's image quota until the last container created
    // from it is removed.
    cell.create(1, 100, demand());
    let references = vec!["busybox:latest".to_owned(), "busybox:again".to_owned()];
    let removed = RemovedImage { id: IMAGE, references, whole: true, force: true };
    cell.apply(CommandBody::RemoveImage(Box::new(removed))).unwrap();
    assert_eq!(cell.apply(image(3, 4)), Err(too_many));
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.apply(image(3, 4)).unwrap();
}

#[test]
fn network_quota_limits_number_of_networks() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    let policy = EndpointPolicy { max_networks: Some(2), ..EndpointPolicy::default() };
    cell.apply_as_system(set_policy(ENDPOINT, policy)).unwrap();
    cell.create_network(new_network(3)).unwrap();
    let full = Rejection::QuotaExceeded { what: QuotaKind::Networks, limit: 2, used: 2, needed: 1 };
    assert_eq!(cell.create_network(new_network(4)), Err(full));
    cell.create_network(external_network(5, false)).unwrap();
    assert_eq!(cell.fleet.network_usage(ENDPOINT), 2, "container networks do not count");
    cell.apply(remove_network(3)).unwrap();
    cell.create_network(new_network(4)).unwrap();
}

#[test]
fn token_names_are_unique_per_endpoint_from_feature_level_5() {
    let is_taken =
        |answer| matches!(answer, Err(Rejection::NameTaken { kind: NameKind::Token, .. }));
    for level in [4, 5] {
        let mut cell = two_tenants(FeatureLevel(level));
        cell.apply_as_system(token(1, ENDPOINT, "ci")).unwrap();
        assert!(is_taken(cell.apply_as_system(token(2, ENDPOINT, "ci"))));
        for (n, owner) in [(3, OTHER_ENDPOINT), (4, EndpointId::SYSTEM)] {
            assert_eq!(is_taken(cell.apply_as_system(token(n, owner, "ci"))), level == 4);
        }
        reload(&mut cell);
        assert_eq!(cell.fleet.tokens().count(), if level == 4 { 1 } else { 3 });
    }
}

#[test]
fn tenant_tokens_are_capped_and_limited_to_own_endpoint() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    for owner in [OTHER_ENDPOINT, EndpointId::SYSTEM] {
        assert_eq!(cell.apply(token(1, owner, "foreign")), Err(Rejection::NoSuchEndpoint));
    }
    for n in 1..=100 {
        apply_unchecked(&mut cell, token(n, ENDPOINT, &format!("token-{n}")));
    }
    let refusal = cell.apply(token(101, ENDPOINT, "more")).unwrap_err().to_string();
    assert!(refusal.contains("an endpoint can have at most 100 tokens"), "{refusal}");
    apply_as(&mut cell, OTHER_ENDPOINT, token(102, OTHER_ENDPOINT, "more")).unwrap();
    cell.apply_as_system(token(101, ENDPOINT, "more")).unwrap();
}
