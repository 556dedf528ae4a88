//! Reruns the gateway's TCP tests with connections that the kernel terminates.

use super::*;
use berth_node_base::testing::is_alone;
use smoltcp::wire::TcpPacket;
use std::cell::Cell;

thread_local!(static IN_KERNEL: Cell<bool> = const { Cell::new(false) });

pub async fn choose_stack(gateway: &Gateway) {
    if IN_KERNEL.get() {
        gateway.use_kernel_tcp().await.unwrap();
    }
}

/// Returns whether this process is the rerun of `test` in its own network namespace. If so, selects
/// the kernel's TCP stack.
fn enter(test: &str) -> bool {
    IN_KERNEL.set(is_alone(module_path!(), test));
    let mut ip = std::process::Command::new("ip");
    assert!(!IN_KERNEL.get() || ip.args(["link", "set", "lo", "up"]).status().unwrap().success());
    IN_KERNEL.get()
}

#[test]
fn kernel_stack_passes_user_space_tcp_tests() {
    if enter("kernel_stack_passes_user_space_tcp_tests") {
        sixteen_mebibytes_are_echoed_intact();
        reset_propagates_in_both_directions();
        half_closed_connection_keeps_other_direction_open();
        slow_reader_applies_backpressure_to_writer();
        verdicts::guest_reaches_outside_over_ipv6();
        verdicts::removing_guest_resets_open_connections();
        ports::published_port_reaches_guest();
        ports::published_port_on_another_host_reaches_guest();
        migration::outbound_connection_survives_migration();
        migration::published_port_connection_survives_migration();
    }
}

#[actix_rt::test]
async fn idle_connection_is_probed_and_translation_freed_on_close() {
    if !enter("idle_connection_is_probed_and_translation_freed_on_close") {
        return;
    }
    let (mut guest, mut peer) = connected().await;
    let gateway = Arc::clone(&guest.device.gateway);
    let translations = || Arc::strong_count(gateway.flows.kernel.get().unwrap()) - 1;
    peer.write_all(b"a").await.unwrap();
    guest.until(|socket| socket.can_recv().then_some(())).await;
    assert_eq!(translations(), 1);

    tokio::time::pause();
    let is_probe = |packet: &[u8]| {
        TcpPacket::new_checked(packets::content(packet).unwrap()).unwrap().payload().is_empty()
    };
    while !is_probe(&timeout(CLAIM_GRACE_PERIOD, guest.packets.recv()).await.unwrap().unwrap().2) {}
    tokio::time::resume();

    drop(peer);
    guest.sockets.get_mut::<Socket>(guest.socket).close();
    guest.until(|socket| (!socket.is_active() && translations() == 0).then_some(())).await;
}
