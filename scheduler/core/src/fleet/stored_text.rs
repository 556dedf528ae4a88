//! The text of a rejection as apply stores it: in the exit of a failed restart, and in the outcome of
//! a failed cold migration.
//!
//! These texts are part of the state hash, so replicas of different releases must compute the same
//! bytes. They are therefore frozen. Before you reword a `Display` text that the test below pins,
//! copy the old text into [`stored_text`].

use berth_model::{PlacementRefusal, Rejection};

#[expect(clippy::wildcard_enum_match_arm, reason = "the tests pin the other texts that are stored")]
pub(super) fn stored_text(rejection: &Rejection) -> String {
    match rejection {
        Rejection::NotWaiting(id) => {
            format!("container VM {id} is not waiting for a place any more")
        }
        Rejection::OtherReservation(_) => {
"the reservation has another owner or was made for a different request; request a new one".to_owned()
}
Rejection::NotPlaced(id) => {
            format!("container VM {id} has no datastore yet; start it once it is created")
        }
        Rejection::StaleEpoch { held, offered } => {
            format!("epoch {offered} is not the one after {held}")
        }
        Rejection::HostRefuses { host, refusal } => {
            format!("host {host} will not do any more: {}", refusal_text(refusal))
        }
        Rejection::DatastoreRefuses(refusal) => {
            format!("the datastore will not do any more: {}", refusal_text(refusal))
        }
        Rejection::QuotaExceeded { what, limit, used, needed } => format!(
            "the endpoint's quota of {} would be exceeded: {} in use, {} more asked for; remove \
             something or raise the quota",
            what.limit(*limit),
            what.amount(*used),
            what.amount(*needed)
        ),
        Rejection::Overtaken { cluster } => format!(
            "something else was placed in {cluster} meanwhile, which keeps room for the loss of \
             hosts; ask again"
        ),
        Rejection::VolumeHeld { volume, holder } => format!(
            "volume {volume} is held by container {holder}, and one container at a time writes a \
             volume; stop that one first, or mount the volume read-only in both"
        ),
        Rejection::VolumeBusy { volume, work } => format!(
            "volume {volume} is busy: its {work} goes on; wait for it, or end it with `berth volume \
             cancel {volume}`"
        ),
        Rejection::AddressTaken { address, network, holder } => format!(
            "Address already in use: {address} on network {network} is that of container {holder}"
        ),
        Rejection::NetworkFull { network, range } => format!(
            "no available IPv4 addresses on network {network}: all of {range} are held, also by \
             containers that are down; remove containers, or make a larger network"
        ),
        other => other.to_string(),
    }
}

fn refusal_text(refusal: &PlacementRefusal) -> String {
    match refusal {
        PlacementRefusal::Silent => "its node is silent".to_owned(),
        PlacementRefusal::Maintenance => "it is in maintenance".to_owned(),
        PlacementRefusal::OtherCluster => "it is in another cluster".to_owned(),
        PlacementRefusal::OtherHost => "another host is asked for".to_owned(),
        PlacementRefusal::CpuShort { needed, free } => format!("{needed} needed, {free} free"),
        PlacementRefusal::MemoryShort { needed, free } => {
            format!("{} of memory needed, {free} free", needed.rounded_up())
        }
        PlacementRefusal::DiskShort { needed, free } => {
            format!("{} of disk needed, {free} free", needed.rounded_up())
        }
        PlacementRefusal::DatastoreUnreachable { datastore } => {
            format!("it does not reach {datastore}")
        }
        PlacementRefusal::NoDatastore => "it reaches no datastore".to_owned(),
        PlacementRefusal::ImageUnreachable => {
            "it reaches no datastore that holds the image".to_owned()
        }
        PlacementRefusal::LabelMissing { name, value } => format!("it has no label {name}={value}"),
        PlacementRefusal::RuleBroken { name, kind, .. } => {
            format!("rule {name} ({kind}) would be broken")
        }
        PlacementRefusal::ReservationShort { needed, free } => {
            format!("{} of reserved memory needed, {free} not reserved yet", needed.rounded_up())
        }
        PlacementRefusal::ResourceShort { name, needed, free } => {
            format!("{needed} of {name} needed, {free} free")
        }
        PlacementRefusal::NumaShort { needed, fitting } => {
            format!("{needed} NUMA nodes with enough left needed, {fitting} there")
        }
        PlacementRefusal::NoShares => "its node cannot weigh container VMs (no cgroups)".to_owned(),
        PlacementRefusal::NetworkUnreachable { network } => format!("it does not reach {network}"),
        PlacementRefusal::NoSuchDatastore { disk } => {
            format!("it reaches no datastore that suits the {disk} disk")
        }
        PlacementRefusal::QuotaExceeded { what, limit, used, needed } => {
            let [used, needed] = [used, needed].map(|amount| what.amount(*amount));
            format!("the endpoint may hold {}: {used} held, {needed} asked for", what.limit(*limit))
        }
        PlacementRefusal::FailoverHost => "it is kept for the loss of another host".to_owned(),
        PlacementRefusal::FailoverShort { kept, .. } => kept.to_string(),
        PlacementRefusal::DatastoreClosed { datastore, .. } => {
            format!("datastore {datastore} takes no new disks")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::{Epoch, VolumeId};

    #[test]
    fn stored_rejection_texts_match_released_builds() {
        let name = || "a".to_owned();
        let rejections = [
            Rejection::VolumeHeld { volume: name(), holder: name() },
            Rejection::HostRefuses { host: host_id(1), refusal: PlacementRefusal::Maintenance },
            Rejection::StaleEpoch { held: Epoch(1), offered: Epoch(3) },
            Rejection::NoSuchContainer(vm_id(1)),
            Rejection::NoSuchHost,
            Rejection::NoSuchVolume(VolumeId::from_bytes([1; 16])),
            Rejection::NoSuchNetwork(name()),
            Rejection::PortTaken { port: name(), holder: name() },
            Rejection::Invalid { what: name(), value: name(), rule: name() },
        ];
        let texts: Vec<_> = rejections.iter().map(stored_text).collect();
        expect_test::expect![[r#"
            volume a is held by container a, and one container at a time writes a volume; stop that one first, or mount the volume read-only in both
            host host-01010101010101010101010101010101 will not do any more: it is in maintenance
            epoch 0000000003 is not the one after 0000000001
            no such container VM: 0101010101010101010101010101010101010101010101010101010101010101
            no such host
            no such volume: volume-01010101010101010101010101010101
            network a not found
            Bind for a failed: port is already allocated to a
            `a` is not a valid a: a"#]].assert_eq(&texts.join("\n"));
    }
}
