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

/// Whether this is the run of `test` in its own network namespace.
fn enter(test: &str) -> bool {
    IN_KERNEL.set(is_alone(module_path!(), test));
    let mut ip = std::process::Command::new("ip");
    assert!(!IN_KERNEL.get() || ip.args(["link", "set", "lo", "up"]).status().unwrap().success());
    IN_KERNEL.get()
}

#[test]
fn both_stacks_behave_alike() {
    if enter("both_stacks_behave_alike") {
        sixteen_mebibytes_go_there_and_back();
        a_reset_reaches_the_other_end();
        one_direction_ends_and_the_other_goes_on();
        a_slow_reader_holds_the_writer();
        rows::the_outside_is_reached_by_ipv6();
        rows::what_a_guest_had_open_ends_with_it();
        ports::a_port_leads_to_the_guest();
        ports::a_port_is_served_by_another_host();
        moving::a_connection_to_the_outside_goes_on();
        moving::a_connection_through_a_port_goes_on();
    }
}

#[actix_rt::test]
async fn an_idle_connection_is_probed_and_a_closed_one_is_forgotten() {
    if !enter("an_idle_connection_is_probed_and_a_closed_one_is_forgotten") {
        return;
    }
    let (mut guest, mut peer) = connected().await;
    let gateway = Arc::clone(&guest.wire.gateway);
    let translations = || Arc::strong_count(gateway.flows.kernel.get().unwrap()) - 1;
    peer.write_all(b"a").await.unwrap();
    guest.until(|socket| socket.can_recv().then_some(())).await;
    assert_eq!(translations(), 1);

    tokio::time::pause();
    let is_probe = |packet: &[u8]| {
        TcpPacket::new_checked(packets::content(packet).unwrap()).unwrap().payload().is_empty()
    };
    while !is_probe(&timeout(RECALL, guest.packets.recv()).await.unwrap().unwrap().2) {}
    tokio::time::resume();

    drop(peer);
    guest.sockets.get_mut::<Socket>(guest.socket).close();
    guest.until(|socket| (!socket.is_active() && translations() == 0).then_some(())).await;
}
