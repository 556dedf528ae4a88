//! Writes the switch's frames to the kernel, and coalesces TCP segments on the way.
//!
//! Frames keep their order. A segment waits only until the task that produced it yields.

use super::lock;
use super::packet_socket::PacketSocket;
use crate::datapath::Datapath;
use crate::fabric::DropReason;
use crate::offload::Coalesced;
use berth_node_base::tap::Trunk;
use std::sync::{Arc, Mutex, Weak};

pub struct Output {
    pub packets: PacketSocket,
    datapath: Weak<Datapath>,
    pending: Mutex<Option<(Target, Coalesced)>>,
}

/// The destination of a frame: the interface index of a VM's tap, and the trunk tap of the VM's
/// bridge. `trunk` is `None` if the frame bypasses the bridge.
pub struct Target {
    pub tap: u32,
    pub trunk: Option<Arc<Trunk>>,
}

impl Output {
    pub fn new(packets: PacketSocket, datapath: Weak<Datapath>) -> Arc<Output> {
        Arc::new(Output { packets, datapath, pending: Mutex::default() })
    }

    /// Sends a frame, or buffers it to be merged with the following TCP segments. Never blocks. If
    /// sending a merged frame fails later, that counts as one dropped frame.
    pub fn send(
        self: &Arc<Self>,
        target: Target,
        frame: &[u8],
        coalesce: bool,
    ) -> Result<(), DropReason> {
        if let Some((to, merged)) = &mut *lock(&self.pending)
            && to.tap == target.tap
            && merged.append(frame)
        {
            return Ok(());
        }
        self.flush();
        let frame = Coalesced::new(frame);
        if !coalesce || !frame.is_tcp() {
            return self.write(&target, frame);
        }
        *lock(&self.pending) = Some((target, frame));
        let output = Arc::clone(self);
        actix_rt::spawn(async move { output.flush() });
        Ok(())
    }

    fn flush(&self) {
        if let Some((target, frame)) = lock(&self.pending).take()
            && let Err(reason) = self.write(&target, frame)
            && let Some(datapath) = self.datapath.upgrade()
        {
            datapath.count_drop(reason);
        }
    }

    fn write(&self, target: &Target, mut frame: Coalesced) -> Result<(), DropReason> {
        let written = match &target.trunk {
            Some(trunk) => trunk.write(frame.with_vnet_header()),
            None => self.packets.send(target.tap, frame.with_vnet_header()),
        };
        written.map_err(|error| match error.raw_os_error() {
            Some(libc::ENOBUFS | libc::EAGAIN) => DropReason::Full,
            Some(_) | None => DropReason::Unplugged,
        })
    }
}
