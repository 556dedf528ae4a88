//! Proptest strategies for endpoint policies, forced deletion, cluster drains, failover and
//! relocation.

use super::*;
use berth_model::command::Relocation;
use berth_model::volume::DEFAULT_STORE;
use berth_model::{ClusterId, EndpointPolicy, PortRange};

fn cluster() -> impl Strategy<Value = ClusterId> {
    prop_oneof![Just(CLUSTER), Just(OTHER_CLUSTER)]
}

fn clusters() -> impl Strategy<Value = BTreeSet<ClusterId>> {
    prop::collection::vec(cluster(), 0..3).prop_map(BTreeSet::from_iter)
}

fn policy() -> impl Strategy<Value = EndpointPolicy> {
    let range = (79..84_u16, 0..2_u16).prop_map(|(first, n)| PortRange { first, last: first + n });
    let limit = || prop::option::weighted(0.3, 0..3_u32);
    let default = prop::option::weighted(0.2, cluster());
    (clusters(), default, prop::collection::vec(range, 0..3), limit(), limit()).prop_map(
        |(clusters, default_cluster, ports, max_images, max_networks)| EndpointPolicy {
            clusters,
            default_cluster,
            ports,
            max_images,
            max_networks,
            ..EndpointPolicy::default()
        },
    )
}

pub fn tenant_commands() -> impl Strategy<Value = CommandBody> {
    let endpoint = || prop_oneof![2 => Just(ENDPOINT), 1 => Just(OTHER_ENDPOINT)];
    let datastore = || store().prop_map(store_id);
    let delta = prop::option::of((vm().prop_map(vm_id), datastore()));
    let volume = ((0..4_u8).prop_map(volume_id), Just(DEFAULT_STORE.to_owned()), datastore());
    prop_oneof![
        5 => (endpoint(), policy(), prop::option::weighted(0.2, datastore())).prop_map(
            |(endpoint, policy, image_store)| {
                CommandBody::SetEndpointPolicy { endpoint, policy: Box::new(policy), image_store }
            }
        ),
        1 => (endpoint(), any::<bool>())
            .prop_map(|(id, remove_volumes)| CommandBody::PurgeEndpoint { id, remove_volumes }),
        2 => (cluster(), prop::option::of(clusters()))
            .prop_map(|(cluster, clusters)| CommandBody::SetFailoverClusters { cluster, clusters }),
        2 => (cluster(), prop::option::of(cluster()), any::<bool>()).prop_map(
            |(cluster, to, move_pinned)| CommandBody::DrainCluster { cluster, to, move_pinned }
        ),
        2 => cluster().prop_map(|cluster| CommandBody::UndrainCluster { cluster }),
        4 => (delta, prop::collection::vec(volume, 0..2)).prop_map(|(container, volumes)| {
            CommandBody::Relocate(Box::new(Relocation { container, volumes }))
        }),
    ]
}
