//! The actor's volume operations: claims volumes before the guest mounts them, and grows them
//! during the run.

use super::{RunOrders, VmActor};
use crate::vm::guest_link::GuestLinkRequest;
use crate::vm::records::off_thread;
use crate::volumes;
use actix::prelude::*;
use berth_model::guest::{FLUSH_SECONDS, HostToGuest};
use berth_model::volume::Mount;
use berth_model::{ContainerId, ContainerSpec};
use berth_node_hypervisor::{Deadlines, RunningVm, VolumeDisk};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Multiplier for the setup timeout of a guest that copies image content into its volumes.
const FILLING: u32 = 5;
/// Delay between attempts to grow a volume.
const RETRY: Duration = Duration::from_secs(10);

pub(super) fn deadlines(usual: Deadlines, spec: &ContainerSpec) -> Deadlines {
    let fills = |mount| matches!(mount, Mount::Volume(mount) if mount.copy && !mount.read_only);
    // A file server may have to boot first.
    let is_slow = spec.mounts().any(fills) || spec.shared_volumes().next().is_some();
    let setup = if is_slow { usual.setup * FILLING } else { usual.setup };
    // An exiting process writes its open NFS files back, and so waits for their server.
    let writes_nfs = |mount| {
        let Mount::Volume(mount) = mount else { return false };
        !mount.read_only && mount.found.is_some_and(|volume| volume.datastore().is_none())
    };
    let flush = Duration::from_secs(FLUSH_SECONDS);
    let end = if spec.mounts().any(writes_nfs) { usual.end.max(flush) } else { usual.end };
    Deadlines { setup, end, ..usual }
}

/// Stops a VM whose guest has unmounted its disks. A VM that writes a volume needs an orderly
/// hypervisor shutdown, which saves the dirty bitmaps for incremental backups.
pub(super) async fn cut_power(machine: &dyn RunningVm, volumes: &[VolumeDisk]) {
    if volumes.iter().any(|disk| disk.writes) {
        machine.power_off().await;
    } else {
        machine.cut_power().await;
    }
}

impl VmActor {
    /// Claims the run's volumes. An error is the reason why the guest may not mount them.
    pub(super) fn claim_volumes(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let settings = self.settings.clone();
        off_thread(move || {
            let claimed = volumes::claim(&settings.volumes, settings.container, settings.epoch);
            claimed.map_err(io::Error::other)
        })
    }

    /// Grows volumes to their requested sizes and follows changes. By this point, each file system
    /// has grown to the size that its disk had at the start.
    pub(super) fn grow_volumes(&self, context: &mut Context<Self>) {
        let Some(machine) = self.machine.borrow().clone() else { return };
        let (container, requests) = (self.settings.container, self.requests.clone());
        let wished = self.wished.clone();
        let grow = async move {
            tokio::select! {
                _ = machine.ended() => {}
                () = keep_grown(machine.as_ref(), container, wished, &requests) => {}
            }
        };
        context.spawn(grow.into_actor(self));
    }
}

/// Grows volumes to the latest requested sizes until the order channel closes. A volume that cannot
/// grow yet delays neither other volumes nor newer requests.
async fn keep_grown(
    machine: &dyn RunningVm,
    container: ContainerId,
    mut wished: watch::Receiver<RunOrders>,
    requests: &mpsc::Sender<GuestLinkRequest>,
) {
    let mut grown = BTreeMap::new();
    loop {
        let (volumes, mut all) = (wished.borrow_and_update().volumes.clone(), true);
        for disk in volumes.iter().flatten().filter(|disk| disk.writes) {
            let (volume, size) = (disk.volume.id, disk.volume.size);
            if grown.get(&volume) == Some(&size) {
                continue;
            }
            if let Err(error) = machine.grow(disk).await {
                tracing::warn!(%container, %volume, %error, "cannot grow a volume; will retry");
                all = false;
                continue;
            }
            // The link is closed only if the VM is stopping.
            drop(
                requests
                    .send(GuestLinkRequest::Say(HostToGuest::GrowVolume { volume, size }))
                    .await,
            );
            grown.insert(volume, size);
        }
        let news = wished.changed();
        let news = if all { Ok(news.await) } else { tokio::time::timeout(RETRY, news).await };
        if let Ok(Err(_)) = news {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stage::{Machine, container, mount};
    use berth_model::{Bytes, VolumeId};
    use berth_node_base::testing::DEADLINE;
    use berth_node_hypervisor::{GuestStream, MonitorError, OpenDisk, ProcessEnd, ProcessUsage};
    use std::sync::Mutex;

    #[test]
    fn a_guest_that_may_have_to_fill_volumes_has_more_time() {
        let (usual, mut disk) = (Deadlines::default(), Machine::new().volume(1, 1));
        let mut spec = berth_node_hypervisor::testing::scripted("true");
        assert_eq!(deadlines(usual, &spec), usual);
        spec.volumes = vec![mount(&disk)];
        assert_eq!(deadlines(usual, &spec).setup, usual.setup * FILLING);
        disk.writes = false;
        spec.volumes = vec!["/own".to_owned(), mount(&disk)];
        assert_eq!(deadlines(usual, &spec), usual);
    }

    /// [`FakeVm`] refuses to grow a disk to this size.
    const TOO_LARGE: Bytes = Bytes::gib(4);

    /// A fake VM that records the operations called on it.
    #[derive(Default)]
    struct Witness(Mutex<Vec<&'static str>>);

    #[async_trait::async_trait]
    impl berth_node_hypervisor::Migratable for Witness {
        async fn has_balloon(&self) -> Result<bool, MonitorError> {
            Ok(false)
        }
        async fn send(&self, _: Option<Bytes>) -> Result<Box<dyn GuestStream>, MonitorError> {
            Err(MonitorError::Closed)
        }
        async fn gone_out(&self) -> Result<berth_model::Timestamp, MonitorError> {
            Err(MonitorError::Closed)
        }
        async fn came_in(&self) -> Result<(), MonitorError> {
            Err(MonitorError::Closed)
        }
        async fn go_on(&self) -> Result<(), MonitorError> {
            Ok(())
        }
        async fn announce(&self) -> Result<(), MonitorError> {
            Ok(())
        }
    }

    #[async_trait::async_trait]
    impl RunningVm for Witness {
        async fn power_off(&self) {
            self.0.lock().unwrap().push("in order");
        }
        async fn cut_power(&self) {
            self.0.lock().unwrap().push("at once");
        }
        async fn guest_link(&self) -> io::Result<Box<dyn GuestStream>> {
            Err(io::ErrorKind::NotConnected.into())
        }
        async fn ended(&self) -> ProcessEnd {
            ProcessEnd::default()
        }
        async fn executing(&self) -> Result<bool, MonitorError> {
            Ok(true)
        }
        async fn unstall(&self) -> Result<bool, MonitorError> {
            Ok(false)
        }
        async fn pause(&self) -> Result<(), MonitorError> {
            Ok(())
        }
        async fn resume(&self) -> Result<(), MonitorError> {
            Ok(())
        }
        async fn grow(&self, disk: &VolumeDisk) -> Result<(), MonitorError> {
            let fits = disk.volume.size < TOO_LARGE;
            self.0.lock().unwrap().push(if fits { "grown" } else { "too large" });
            if fits { Ok(()) } else { Err(MonitorError::Closed) }
        }
        fn cable(&self) -> Option<String> {
            None
        }
        fn usage(&self) -> Option<ProcessUsage> {
            None
        }
        async fn disk(&self, _: VolumeId) -> Result<Option<Box<dyn OpenDisk>>, MonitorError> {
            Ok(None)
        }
    }

    #[tokio::test]
    async fn only_a_machine_that_writes_a_volume_is_ended_in_order() {
        let (witness, written) = (Witness::default(), Machine::new().volume(1, 1));
        let read = VolumeDisk { writes: false, ..written.clone() };
        cut_power(&witness, &[]).await;
        cut_power(&witness, std::slice::from_ref(&read)).await;
        cut_power(&witness, &[read, written]).await;
        assert_eq!(*witness.0.lock().unwrap(), ["at once", "at once", "in order"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_volume_that_cannot_grow_holds_up_neither_another_nor_a_newer_wish() {
        let (witness, machine) = (Witness::default(), Machine::new());
        let disks = |first, second| {
            let mut disks = [1, 2].map(|number| machine.volume(number, 1));
            (disks[0].volume.size, disks[1].volume.size) = (first, second);
            Some(disks.to_vec())
        };
        let (wishes, wished) = watch::channel(RunOrders::default());
        let (requests, mut told) = mpsc::channel(1);
        let next = async |told: &mut mpsc::Receiver<GuestLinkRequest>| {
            let next = tokio::time::timeout(DEADLINE, told.recv()).await;
            match next.expect("it grows") {
                Some(GuestLinkRequest::Say(HostToGuest::GrowVolume { volume, size })) => {
                    (volume, size)
                }
                other => panic!("{other:?}"),
            }
        };
        let wishing = async {
            let [first, second] = [1, 2].map(|number| machine.volume(number, 1).volume.id);
            wishes.send_modify(|wishes| wishes.volumes = disks(TOO_LARGE, Bytes::gib(2)));
            assert_eq!(next(&mut told).await, (second, Bytes::gib(2)));
            wishes.send_modify(|wishes| wishes.volumes = disks(Bytes::gib(3), Bytes::gib(2)));
            assert_eq!(next(&mut told).await, (first, Bytes::gib(3)));
            drop(wishes);
        };
        tokio::join!(keep_grown(&witness, container(1), wished, &requests), wishing);
        assert_eq!(*witness.0.lock().unwrap(), ["too large", "grown", "grown"]);
    }
}
