//! Relays kernel module requests from [`crate::modprobe`] to the node, and the node's chunks back.
//! The relay is stateless: the requester retries if a message is dropped.

use super::Agent;
use crate::error::{AgentError, ErrorContext as _};
use crate::modprobe;
use crate::source::{Poller, Source, Token};
use berth_model::guest::{DEVICES_SINCE, GuestToHost, ModuleChunk, ModuleRequest};
use berth_wire::codec;
use rustix::net::{SendFlags, SocketAddrUnix, sendto};
use std::os::unix::net::UnixDatagram;

const REQUEST_MAX: usize = 1024;

pub(super) fn listen(poller: &Poller) -> Result<Source, AgentError> {
    let context = || format!("bind {}", modprobe::RELAY);
    let socket = UnixDatagram::bind(modprobe::RELAY).during(context)?;
    socket.set_nonblocking(true).during(context)?;
    Source::register(poller, Token::Modules, socket.into())
}

impl Agent {
    pub(super) fn relay_module_request(&mut self) -> bool {
        let Ok(Some(length)) = self.modules.read(&mut self.buffer) else { return false };
        let Ok(request) = codec::decode::<ModuleRequest>(&self.buffer[..length], REQUEST_MAX)
        else {
            return true;
        };
        if self.endpoint.protocol().is_some_and(|protocol| protocol < DEVICES_SINCE) {
            self.relay_module_chunk(&ModuleChunk { request, size: 0, bytes: Vec::new() });
        } else if self.endpoint.is_in_sync() && self.unsent.is_empty() {
            self.send_to_node(GuestToHost::ReadModule(Box::new(request)));
        }
        true
    }

    pub(super) fn relay_module_chunk(&self, chunk: &ModuleChunk) {
        let _requester_may_be_gone = SocketAddrUnix::new(modprobe::socket_of(chunk.request.pid))
            .and_then(|to| sendto(&self.modules, &codec::encode(chunk), SendFlags::DONTWAIT, &to));
    }
}
