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
const POPULATE_TIMEOUT_FACTOR: u32 = 5;
/// Delay between attempts to grow a volume.
const RETRY: Duration = Duration::from_secs(10);

pub(super) fn deadlines(defaults: Deadlines, spec: &ContainerSpec) -> Deadlines {
    let fills = |mount| matches!(mount, Mount::Volume(mount) if mount.copy && !mount.read_only);
    // Setup is slow if it copies image content into a volume, or if the file server of a shared
    // volume has to boot first, or if the disks are throttled.
    let is_limited = !spec.disk_limits().is_empty();
    let is_slow = is_limited || spec.mounts().any(fills) || spec.shared_volumes().next().is_some();
    let setup = if is_slow { defaults.setup * POPULATE_TIMEOUT_FACTOR } else { defaults.setup };
    // Allow a longer exit timeout if the container writes to an NFS volume: an exiting process
    // waits for the NFS server while it flushes its open files.
    let writes_nfs = |mount| {
        let Mount::Volume(mount) = mount else { return false };
        !mount.read_only && mount.found.is_some_and(|volume| volume.datastore().is_none())
    };
    let flush = Duration::from_secs(FLUSH_SECONDS);
    let flushes_slowly = is_limited || spec.mounts().any(writes_nfs);
    let end = if flushes_slowly { defaults.end.max(flush) } else { defaults.end };
    Deadlines { setup, end, ..defaults }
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
    /// Claims the run's volumes, recording it as the owner of each writable volume. An error gives
    /// the reason why the guest may not mount them.
    pub(super) fn claim_volumes(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let settings = self.settings.clone();
        off_thread(move || {
            let claimed = volumes::claim(&settings.volumes, settings.container, settings.epoch);
            claimed.map_err(io::Error::other)
        })
    }

    /// Starts a task that grows the volumes to their requested sizes, also after later changes.
    /// When this is called, the guest has already grown each file system to the size that its disk
    /// had at the VM's start.
    pub(super) fn grow_volumes(&self, context: &mut Context<Self>) {
        let Some(machine) = self.machine.borrow().clone() else { return };
        let (container, requests) = (self.settings.container, self.requests.clone());
        let orders_receiver = self.orders_receiver.clone();
        let grow = async move {
            tokio::select! {
                _ = machine.ended() => {}
                () = keep_grown(machine.as_ref(), container, orders_receiver, &requests) => {}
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
    mut orders_receiver: watch::Receiver<RunOrders>,
    requests: &mpsc::Sender<GuestLinkRequest>,
) {
    let mut grown = BTreeMap::new();
    loop {
        let (volumes, mut all_grown) = (orders_receiver.borrow_and_update().volumes.clone(), true);
        for disk in volumes.iter().flatten().filter(|disk| disk.writes) {
            let (volume, size) = (disk.volume.id, disk.volume.size);
            if grown.get(&volume) == Some(&size) {
                continue;
            }
            if let Err(error) = machine.grow(disk).await {
                tracing::warn!(%container, %volume, %error, "cannot grow a volume; will retry");
                all_grown = false;
                continue;
            }
            // Ignore a failed send: the link to the guest agent is closed only if the VM is
            // stopping.
            drop(
                requests
                    .send(GuestLinkRequest::Send(HostToGuest::GrowVolume { volume, size }))
                    .await,
            );
            grown.insert(volume, size);
        }
        let changed = orders_receiver.changed();
        let changed =
            if all_grown { Ok(changed.await) } else { tokio::time::timeout(RETRY, changed).await };
        if let Ok(Err(_)) = changed {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_host::{Machine, container, mount};
    use berth_model::{Bytes, VolumeId};
    use berth_node_base::testing::DEADLINE;
    use berth_node_hypervisor::{GuestStream, MonitorError, OpenDisk, ProcessEnd, ProcessUsage};
    use std::sync::Mutex;

    #[test]
    fn setup_timeout_is_longer_when_volumes_are_populated() {
        let (defaults, mut disk) = (Deadlines::default(), Machine::new().volume(1, 1));
        let mut spec = berth_node_hypervisor::testing::scripted("true");
        assert_eq!(deadlines(defaults, &spec), defaults);
        spec.volumes = vec![mount(&disk)];
        assert_eq!(deadlines(defaults, &spec).setup, defaults.setup * POPULATE_TIMEOUT_FACTOR);
        disk.writes = false;
        spec.volumes = vec!["/own".to_owned(), mount(&disk)];
        assert_eq!(deadlines(defaults, &spec), defaults);
    }

    /// [`FakeVm`] refuses to grow a disk to this size.
    const TOO_LARGE: Bytes = Bytes::gib(4);

    /// A fake VM that records the operations called on it.
    #[derive(Default)]
    struct FakeVm(Mutex<Vec<&'static str>>);

    #[async_trait::async_trait]
    impl berth_node_hypervisor::Migratable for FakeVm {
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
    impl RunningVm for FakeVm {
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
    async fn only_vm_with_writable_volume_gets_orderly_power_off() {
        let (fake_vm, written) = (FakeVm::default(), Machine::new().volume(1, 1));
        let read = VolumeDisk { writes: false, ..written.clone() };
        cut_power(&fake_vm, &[]).await;
        cut_power(&fake_vm, std::slice::from_ref(&read)).await;
        cut_power(&fake_vm, &[read, written]).await;
        assert_eq!(*fake_vm.0.lock().unwrap(), ["at once", "at once", "in order"]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_grow_blocks_neither_other_volumes_nor_newer_requests() {
        let (fake_vm, machine) = (FakeVm::default(), Machine::new());
        let disks = |first, second| {
            let mut disks = [1, 2].map(|number| machine.volume(number, 1));
            (disks[0].volume.size, disks[1].volume.size) = (first, second);
            Some(disks.to_vec())
        };
        let (orders, orders_receiver) = watch::channel(RunOrders::default());
        let (requests, mut guest_requests) = mpsc::channel(1);
        let next = async |guest_requests: &mut mpsc::Receiver<GuestLinkRequest>| {
            let next = tokio::time::timeout(DEADLINE, guest_requests.recv()).await;
            match next.expect("the volume grows in time") {
                Some(GuestLinkRequest::Send(HostToGuest::GrowVolume { volume, size })) => {
                    (volume, size)
                }
                other => panic!("{other:?}"),
            }
        };
        let ordering = async {
            let [first, second] = [1, 2].map(|number| machine.volume(number, 1).volume.id);
            orders.send_modify(|orders| orders.volumes = disks(TOO_LARGE, Bytes::gib(2)));
            assert_eq!(next(&mut guest_requests).await, (second, Bytes::gib(2)));
            orders.send_modify(|orders| orders.volumes = disks(Bytes::gib(3), Bytes::gib(2)));
            assert_eq!(next(&mut guest_requests).await, (first, Bytes::gib(3)));
            drop(orders);
        };
        tokio::join!(keep_grown(&fake_vm, container(1), orders_receiver, &requests), ordering);
        assert_eq!(*fake_vm.0.lock().unwrap(), ["too large", "grown", "grown"]);
    }
}
