//! Test cases for the guest's use of its virtual hardware, including VMs with missing devices.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each case matches only the message that it needs"
)]

use crate::cases::{
    Case, boot, check, exited, ready, run, set_up, shell, spec, started, user_network,
};
use crate::machine::{Machine, Parts, text_of};
use crate::{Outcome, now};
use berth_model::guest::{
    ExitCause, GuestLease, GuestNic, GuestNics, GuestStatus, GuestToHost, HostToGuest, Stdio,
    TmpfsMount,
};
use berth_model::units::Bytes;
use berth_wire::record::Stream;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::time::Duration;

pub const CASES: &[(&str, Case)] = &[
    ("isolation", isolation),
    ("out_of_memory", out_of_memory),
    ("network", network),
    ("nics", nics),
    ("lease", lease),
    ("read_only_root", read_only_root),
    ("missing_disk", missing_disk),
    ("bare_machine", bare_machine),
    ("broken_agent", broken_agent),
    ("late_disk", late_disk),
    ("idle_cost", idle_cost),
    ("zombies", zombies),
];

fn isolation(parts: &Parts) -> Outcome<String> {
    let script = "ls -d /modules /base /delta /container /init /modules/order 2>/dev/null; \
        mkdir /n; \
        mknod /n/agent c $(cat /sys/class/virtio-ports/vport*p1/dev | tr : ' ') && cat /n/agent; \
        mknod /n/disk b $(cat /sys/block/vdb/dev | tr : ' ') && dd if=/n/disk of=/dev/null count=1; \
        mknod /n/kmsg c 1 11 && echo x > /n/kmsg; \
        mknod /n/null c 1 3 && echo fine > /n/null && echo null works; \
        mount -t tmpfs x /n; ls /proc/1/root/ | tr '\n' ' '; ls -d /proc/[0-9]*; \
        hostname other; date -s 2000-01-01; insmod /bin/garbage; \
        echo x > /proc/sys/kernel/domainname; echo x > /sys/kernel/mm/ksm/run; \
        echo 1 > /sys/fs/cgroup/cgroup.procs; echo b > /proc/sysrq-trigger; \
        wc -c < /proc/kcore; ls /sys/firmware | wc -l; echo done";
    let (_, out, err) = run(parts, "isolation", &shell(script))?;
    check("null works", out.contains("null works"), true)?;
    check("hidden files are empty", out.ends_with("0\n0\ndone\n"), true)?;
    for hidden in ["/modules", "/base", "/delta", "/container", "/init"] {
        check(&format!("{hidden} in {out}"), out.contains(hidden), false)?;
    }
    // Check the exact error of each forbidden command. A command that failed for another reason
    // would not prove that the container is confined.
    for refused in [
        "cat: can't open '/n/agent': Operation not permitted",
        "dd: can't open '/n/disk': Operation not permitted",
        "can't create /n/kmsg: Operation not permitted",
        "mount: permission denied (are you root?)",
        "sethostname: Operation not permitted",
        "can't set date: Operation not permitted",
        "insmod: can't insert '/bin/garbage': Operation not permitted",
        "can't create /proc/sys/kernel/domainname: Read-only file system",
        "can't create /sys/kernel/mm/ksm/run: Read-only file system",
        "can't create /sys/fs/cgroup/cgroup.procs: Read-only file system",
        "can't create /proc/sysrq-trigger: Read-only file system",
    ] {
        check(&format!("{refused} in {err}"), err.contains(refused), true)?;
    }
    check("pid 1 is the shell, and nobody else is there", out.matches("/proc/").count(), 1)?;
    Ok(String::new())
}

fn out_of_memory(parts: &Parts) -> Outcome<String> {
    let mut spec = spec(&["awk", "BEGIN { s = \"x\"; while (1) s = s s }"]);
    spec.limits.memory = Some(Bytes::mib(32));
    let mut machine = boot(parts, "out_of_memory", &spec)?;
    let exit = exited(&mut machine)?;
    check("cause", exit.cause, ExitCause::Signal(9))?;
    check("oom", exit.oom_killed, true)?;
    machine.power_off()?;
    Ok(String::new())
}

fn network(parts: &Parts) -> Outcome<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    let mut spec = shell(&format!(
        "ip -4 addr show eth0; ip route; ping -c 1 10.0.2.2 | grep loss; \
         echo hello | nc 10.0.2.2 {port}; id -u; \
         cat /proc/sys/net/ipv6/conf/eth0/disable_ipv6; ip addr show lo | grep inet"
    ));
    spec.network = Some(user_network());
    let mut machine = boot(parts, "network", &spec)?;
    let server = std::thread::spawn(move || -> std::io::Result<String> {
        let (mut stream, _) = listener.accept()?;
        let mut line = [0; 6];
        stream.read_exact(&mut line)?;
        stream.write_all(b"welcome\n")?;
        Ok(String::from_utf8_lossy(&line).into_owned())
    });
    exited(&mut machine)?;
    let log = machine.log()?;
    let (out, err) = (text_of(&log, Stream::Stdout), text_of(&log, Stream::Stderr));
    machine.power_off()?;
    for expected in [
        "inet 10.0.2.15/24",
        "default via 10.0.2.2",
        "welcome",
        "127.0.0.1/8",
        "::1/128",
        " 0% packet loss",
    ] {
        check(&format!("{expected} in {out} {err}"), out.contains(expected), true)?;
    }
    let received = server.join().map_err(|_| "the server panicked")??;
    check("heard", received.as_str(), "hello\n")?;
    Ok(String::new())
}

/// Connects the container to networks and disconnects it again. The networks have no other machines
/// to exchange traffic with, so the test checks the network configuration that the container
/// prints.
fn nics(parts: &Parts) -> Outcome<String> {
    let mut spec = shell(
        "while read line; do ip -4 addr | awk '$1 == \"inet\" && $NF != \"lo\" { print $NF, $2 }'; \
         ip route | awk '$1 == \"default\" { print $3 }'; \
         ip -6 addr | awk '$4 == \"global\" { print $2 }'; \
         ip -6 route | awk '$1 == \"default\" { print $3 }'; grep box /etc/hosts; \
         cat /etc/resolv.conf; echo $line; done",
    );
    spec.process.stdio = Stdio::Pipes { stdin: true };
    let nic = |slot: u8, has_default_route: bool| {
        let at = |host| Ipv4Addr::new(172, 18 + slot, 0, host);
        let mac = [0x52, 0x54, 0, 0, 0, 0x50 + slot];
        let gateway = has_default_route.then(|| at(1));
        // Only the first network has IPv6.
        let at6 = |host| Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0xac12, host);
        let gateway6 = (slot == 0 && has_default_route).then(|| at6(1));
        GuestNic {
            slot,
            mac,
            address: at(2),
            prefix: 16,
            mtu: 1400,
            gateway,
            address6: (slot == 0).then(|| (at6(2), 64)),
            gateway6,
            lease: None,
        }
    };
    let steps = [
        (
            vec![nic(0, true), nic(2, false)],
            "eth0 172.18.0.2/16\neth2 172.20.0.2/16\n172.18.0.1\n\
             fd00:1::ac12:2/64\nfd00:1::ac12:1\n\
             172.18.0.2\tbox\nfd00:1::ac12:2\tbox\n172.20.0.2\tbox\n\
             nameserver 172.18.0.1\nfirst\n",
        ),
        (
            vec![nic(2, true)],
            "eth2 172.20.0.2/16\n172.20.0.1\n172.20.0.2\tbox\nnameserver 172.20.0.1\nsecond\n",
        ),
        (vec![], "third\n"),
        (
            vec![nic(2, false), nic(0, true)],
            "eth0 172.18.0.2/16\neth2 172.20.0.2/16\n172.18.0.1\n\
             fd00:1::ac12:2/64\nfd00:1::ac12:1\n\
             172.20.0.2\tbox\n172.18.0.2\tbox\nfd00:1::ac12:2\tbox\n\
             nameserver 172.18.0.1\nlast\n",
        ),
    ];
    let mut machine = Machine::boot(parts, "nics", 256)?;
    ready(&mut machine)?;
    let mut expected = String::new();
    for (nics, text) in steps {
        let slots: Vec<u8> = nics.iter().map(|nic| nic.slot).collect();
        let dns = nics.iter().filter_map(|nic| nic.gateway.map(IpAddr::from)).collect();
        let nics = GuestNics { nics, dns, dns_search: vec![], dns_options: vec![] };
        machine.send(&HostToGuest::SetNics(Box::new(nics)))?;
        if expected.is_empty() {
            set_up(&mut machine, &spec)?;
        }
        let set = machine.expect("NICs", |message| match message {
            GuestToHost::NicsSet { slots } => Some(slots.clone()),
            _ => None,
        })?;
        check("slots", set, slots)?;
        let name = text.lines().last().unwrap_or_default();
        machine.send(&HostToGuest::StdinData { bytes: format!("{name}\n").into_bytes() })?;
        expected.push_str(text);
        machine.log_until(name, |log| text_of(log, Stream::Stdout).contains(name))?;
        let stdout = text_of(&machine.log()?, Stream::Stdout);
        check("what it has", stdout.as_str(), expected.as_str())?;
    }
    machine.send(&HostToGuest::StdinEof)?;
    exited(&mut machine)?;
    machine.power_off()?;
    Ok(String::new())
}

/// Tests DHCP lease renewal. If the lease names the DHCP server of QEMU's user network, the guest
/// keeps its address. If it names a nonexistent server, the address is removed when the lease
/// expires.
fn lease(parts: &Parts) -> Outcome<String> {
    let network = user_network();
    for (server, addresses) in [(2, "1\n"), (99, "0\n")] {
        let mut machine = Machine::boot(parts, &format!("lease_{server}"), 256)?;
        ready(&mut machine)?;
        let nic = GuestNic {
            slot: 0,
            mac: network.mac,
            address: network.address,
            prefix: network.prefix,
            mtu: 1400,
            gateway: network.gateway,
            address6: None,
            gateway6: None,
            lease: Some(GuestLease { server: Ipv4Addr::new(10, 0, 2, server), seconds: 4 }),
        };
        let nics =
            GuestNics { nics: vec![nic], dns: vec![], dns_search: vec![], dns_options: vec![] };
        machine.send(&HostToGuest::SetNics(Box::new(nics)))?;
        // Sleep past the end of the DHCP lease.
        set_up(&mut machine, &shell("sleep 8; ip -4 addr show eth0 | grep -c 'inet '"))?;
        exited(&mut machine)?;
        let stdout = text_of(&machine.log()?, Stream::Stdout);
        machine.power_off()?;
        check(&format!("addresses of 10.0.2.{server}"), stdout.as_str(), addresses)?;
    }
    Ok(String::new())
}

fn read_only_root(parts: &Parts) -> Outcome<String> {
    let mut spec = shell(
        "touch /x; touch /scratch/x && df -k /scratch | tail -1; touch /dev/shm/x && echo shm; \
         for file in hosts hostname resolv.conf; do echo x >> /etc/$file; done; \
         stat -c %a /scratch /home/app",
    );
    spec.confinement.read_only_root = true;
    spec.confinement.tmpfs = vec![
        TmpfsMount { size: Some(Bytes::mib(3)), ..TmpfsMount::new("/scratch") },
        TmpfsMount::new("/home/app"),
    ];
    let (_, out, err) = run(parts, "read_only_root", &spec)?;
    check(&err, err.matches("Read-only file system").count(), 4)?;
    check(&out, out.contains("3072") && out.contains("shm"), true)?;
    check(&out, out.ends_with("1777\n755\n"), true)?;
    Ok(String::new())
}

fn missing_disk(parts: &Parts) -> Outcome<String> {
    let mut spec = shell("true");
    spec.delta_serial = "absent".to_string();
    let mut machine = boot(parts, "missing_disk", &spec)?;
    let text = machine.expect("setup failure", |message| match message {
        GuestToHost::SetupFailed { text } => Some(text.clone()),
        _ => None,
    })?;
    check("text", text.as_str(), "disk with serial absent did not appear")?;
    machine.power_off()?;
    Ok(String::new())
}

fn bare_machine(parts: &Parts) -> Outcome<String> {
    // The VM has only an agent port, like the VM that a node boots to probe whether guests start.
    let mut machine = Machine::boot_bare(parts, "bare_machine")?;
    check("standing", ready(&mut machine)?, GuestStatus::Idle)?;
    let took = machine.booted.elapsed();
    machine.power_off()?;
    Ok(format!("ready {:.2} s", took.as_secs_f64()))
}

fn broken_agent(parts: &Parts) -> Outcome<String> {
    // Boot with an initramfs that has no kernel modules, so that the guest agent cannot even find
    // its virtio ports.
    let initramfs = parts.work.join("broken");
    crate::initramfs::write_agent_alone(&initramfs, &parts.agent)?;
    let parts = Parts { initramfs, ..parts.clone() };
    let mut machine = Machine::boot(&parts, "broken_agent", 256)?;
    let console = machine.wait_off()?.console()?;
    let reason = "power off: read /modules/order: no such file or directory";
    check(&console, console.contains(reason), true)?;
    Ok(String::new())
}

fn late_disk(parts: &Parts) -> Outcome<String> {
    let mut machine = Machine::boot_without_delta(parts, "late_disk")?;
    ready(&mut machine)?;
    set_up(&mut machine, &shell("echo late"))?;
    let plugged = now();
    machine.plug_delta()?;
    started(&mut machine)?;
    let took = plugged.elapsed();
    check("cause", exited(&mut machine)?.cause, ExitCause::Code(0))?;
    machine.power_off()?;
    Ok(format!("started {:.2} s after the plug", took.as_secs_f64()))
}

fn idle_cost(parts: &Parts) -> Outcome<String> {
    let mut machine = Machine::boot(parts, "idle_cost", 128)?;
    ready(&mut machine)?;
    set_up(&mut machine, &spec(&["sleep", "1000"]))?;
    started(&mut machine)?;
    let settled = now() + Duration::from_secs(2);
    while now() < settled {
        machine.poll()?;
    }
    let (started_at, before) = (now(), machine.cpu_seconds()?);
    while started_at.elapsed() < Duration::from_secs(10) {
        machine.poll()?;
    }
    let share = (machine.cpu_seconds()? - before) / started_at.elapsed().as_secs_f64();
    let private = machine.private_mib()?;
    machine.power_off()?;
    Ok(format!("{:.2} % of a CPU, {private} MiB private, 128 MiB guest", share * 100.0))
}

fn zombies(parts: &Parts) -> Outcome<String> {
    // Orphans are reparented to the container's PID 1. When PID 1 exits, all other processes are
    // killed and the output streams close.
    let script = "(sleep 1000 &) ; (while :; do echo tick; sleep 0.1; done &) ; sleep 0.5; \
     exit 9";
    let (exit, out, _) = run(parts, "zombies", &shell(script))?;
    check("cause", exit.cause, ExitCause::Code(9))?;
    check("ticks", out.contains("tick"), true)?;
    Ok(String::new())
}
