//! The basic test cases for the guest agent. Each boots its own guest.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each case matches only the message that it needs"
)]

use crate::machine::{Machine, Parts, bytes_of, text_of};
use crate::{Outcome, now};
use berth_model::container::confinement::{Confinement, Limits};
use berth_model::guest::{
    BASE_SERIAL, Capabilities, DELTA_SERIAL, ExitCause, ExitStatus, GuestNetwork, GuestSpec,
    GuestStatus, GuestToHost, HostToGuest, LOG_RESERVE, ProcessSpec, STDIN_DATA_MAX, STDIN_WINDOW,
    StartFailure, Stdio,
};
use berth_model::ids::ContainerId;
use berth_model::units::Bytes;
use berth_wire::codec;
use berth_wire::record::Stream;
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::time::{SystemTime, UNIX_EPOCH};

pub type Case = fn(&Parts) -> Outcome<String>;

pub const CASES: &[(&str, Case)] = &[
    ("exit_code", exit_code),
    ("surroundings", surroundings),
    ("user", user),
    ("stdin", stdin),
    ("terminal", terminal),
    ("missing_programs", missing_programs),
    ("signals", signals),
    ("much_output", much_output),
];

pub fn spec(arguments: &[&str]) -> GuestSpec {
    GuestSpec {
        container: ContainerId::from_bytes([7; 32]),
        visit: false,
        hostname: "box".to_string(),
        domain_name: String::new(),
        base_serial: BASE_SERIAL.to_string(),
        delta_serial: DELTA_SERIAL.to_string(),
        process: ProcessSpec {
            arguments: arguments.iter().map(ToString::to_string).collect(),
            environment: Vec::new(),
            working_directory: String::new(),
            user: String::new(),
            capabilities: Capabilities::DOCKER_DEFAULT,
            stdio: Stdio::Pipes { stdin: false },
            groups: Vec::new(),
            no_new_privileges: false,
            ulimits: Vec::new(),
            oom_score_adjustment: 0,
        },
        network: None,
        extra_hosts: Vec::new(),
        limits: Limits { memory: None, cpu: None, pids: None, cpus: String::new() },
        volumes: Vec::new(),
        shm_size: Bytes::mib(64),
        confinement: Confinement::default(),
        health: None,
        log_credit: 100 << 20,
    }
}

pub fn shell(script: &str) -> GuestSpec {
    spec(&["sh", "-c", script])
}

/// Boots a VM, waits for the guest agent, and sends it the time, entropy and `spec`, as a node
/// does.
pub fn boot(parts: &Parts, name: &str, spec: &GuestSpec) -> Outcome<Machine> {
    let mut machine = Machine::boot(parts, name, 256)?;
    ready(&mut machine)?;
    set_up(&mut machine, spec)?;
    Ok(machine)
}

pub fn ready(machine: &mut Machine) -> Outcome<GuestStatus> {
    machine.expect("ready", |message| match message {
        GuestToHost::Ready { standing, .. } => Some(standing.clone()),
        _ => None,
    })
}

pub fn set_up(machine: &mut Machine, spec: &GuestSpec) -> Outcome<()> {
    machine.send(&HostToGuest::Clock { unix_ns: wall_ns()? })?;
    machine.send(&HostToGuest::Entropy { bytes: entropy()? })?;
    machine.send(&HostToGuest::Setup(Box::new(spec.clone())))
}

#[expect(clippy::disallowed_methods, reason = "a node sends the wall-clock time to its guests")]
fn wall_ns() -> Outcome<u64> {
    Ok(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())?)
}

fn entropy() -> Outcome<Vec<u8>> {
    let mut bytes = vec![0; 64];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub fn started(machine: &mut Machine) -> Outcome<()> {
    machine.expect("start", |message| match message {
        GuestToHost::Started { .. } => Some(()),
        _ => None,
    })
}

pub fn exited(machine: &mut Machine) -> Outcome<ExitStatus> {
    machine.expect("exit", |message| match message {
        GuestToHost::Exited(exit) => Some(*exit),
        _ => None,
    })
}

pub fn start_failed(parts: &Parts, name: &str, spec: &GuestSpec) -> Outcome<StartFailure> {
    let mut machine = boot(parts, name, spec)?;
    let failure = machine.expect("start failure", |message| match message {
        GuestToHost::StartFailed(failure) => Some(failure.clone()),
        _ => None,
    })?;
    machine.power_off()?;
    Ok(failure)
}

/// Runs the container to completion. Returns its exit status, stdout and stderr.
pub fn run(parts: &Parts, name: &str, spec: &GuestSpec) -> Outcome<(ExitStatus, String, String)> {
    let mut machine = boot(parts, name, spec)?;
    let exit = exited(&mut machine)?;
    let log = machine.log()?;
    machine.power_off()?;
    Ok((exit, text_of(&log, Stream::Stdout), text_of(&log, Stream::Stderr)))
}

pub fn check<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) -> Outcome<()> {
    if found == expected {
        Ok(())
    } else {
        Err(format!("{what}: {found:?}, expected {expected:?}").into())
    }
}

fn exit_code(parts: &Parts) -> Outcome<String> {
    let mut machine = Machine::boot(parts, "exit_code", 256)?;
    let kernel = machine.expect("ready", |message| match message {
        GuestToHost::Ready { kernel, uptime_ns, .. } => Some((kernel.clone(), *uptime_ns)),
        _ => None,
    })?;
    let ready_after = machine.booted.elapsed();
    let ready_cpu = machine.cpu_seconds()?;
    set_up(&mut machine, &shell("echo first; exit 7"))?;
    started(&mut machine)?;
    let started_after = machine.booted.elapsed();
    machine.log_until("output", |log| !log.is_empty())?;
    let output_after = machine.booted.elapsed();
    let exit = exited(&mut machine)?;
    let exited_after = machine.booted.elapsed();
    check("cause", exit.cause, ExitCause::Code(7))?;
    let log = machine.log()?;
    check("log length", exit.log_bytes + LOG_RESERVE >= machine.log_length()?, true)?;
    let last = log.last().ok_or("empty log")?;
    check("exit record", codec::decode::<ExitStatus>(&last.payload, 100)?, exit)?;
    let ended = machine.power_off()?;
    let (text, clean) = ended.delta("/exit")?;
    check("exit on the delta disk", text.starts_with("code=7\noom=false\n"), true)?;
    check("delta disk is clean", clean, true)?;
    let console = ended.console()?;
    check("console names the reason", console.contains("power off: requested by the node"), true)?;
    Ok(format!(
        "{}: ready {:.2} s (guest uptime {:.2}, {ready_cpu:.2} s of CPU), started {:.2}, \
         first output {:.2}, exited {:.2}, off {:.2} later",
        kernel.0,
        ready_after.as_secs_f64(),
        kernel.1 as f64 / 1e9,
        started_after.as_secs_f64(),
        output_after.as_secs_f64(),
        exited_after.as_secs_f64(),
        ended.took.as_secs_f64()
    ))
}

fn surroundings(parts: &Parts) -> Outcome<String> {
    let mut spec = shell(
        "echo out; echo err >&2; pwd; hostname; echo $HOME $HOSTNAME $A $PATH; tty; \
         cat /proc/1/comm; ls /dev; cat /etc/hosts /etc/hostname /etc/resolv.conf; \
         stat -c %a /dev/shm /data /work; \
         readlink /dev/stdout; echo again > /dev/stdout; ulimit -n; cat /proc/self/cgroup; \
         wc -c < /proc/kcore; \
         grep -c . /proc/self/mountinfo; cat /proc/sys/kernel/hostname; umask; date +%s; \
         ls /proc/acpi",
    );
    spec.process.environment = vec!["A=b".to_string()];
    spec.process.working_directory = "/work/here".to_string();
    spec.volumes = vec!["/data".to_string()];
    spec.extra_hosts = vec![("other".to_string(), "10.0.0.9".to_string())];
    spec.network = Some(user_network());
    let (exit, out, err) = run(parts, "surroundings", &spec)?;
    let out_lines: Vec<&str> = out.lines().collect();
    check(
        "head",
        &out_lines[..7],
        &[
            "out",
            "/work/here",
            "box",
            "/root box b /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "not a tty",
            "sh",
            "core",
        ],
    )?;
    for expected in [
        "console",
        "10.0.0.9\tother",
        "10.0.2.15\tbox",
        "nameserver 10.0.2.3\nsearch example.org\n",
        "1777\n755\n755",
        "again",
        "1048576",
        "0::/\n",
        "0022",
    ] {
        let wanted = expected != "console";
        check(&format!("{expected} in {out}"), out.contains(expected), wanted)?;
    }
    check("stderr", err.starts_with("err\n"), true)?;
    check("cause", exit.cause, ExitCause::Code(0))?;
    Ok(String::new())
}

pub fn user_network() -> GuestNetwork {
    GuestNetwork {
        mac: [0x52, 0x54, 0, 0, 0, 0x50],
        address: Ipv4Addr::new(10, 0, 2, 15),
        prefix: 24,
        gateway: Some(Ipv4Addr::new(10, 0, 2, 2)),
        mtu: 0,
        dns: vec![Ipv4Addr::new(10, 0, 2, 3).into()],
        dns_search: vec!["example.org".to_string()],
        dns_options: Vec::new(),
    }
}

fn user(parts: &Parts) -> Outcome<String> {
    let script = "id; echo $HOME; grep Cap /proc/self/status; \
     cat /proc/self/attr/current 2>/dev/null; echo x > /dev/stderr";
    let mut spec = shell(script);
    spec.process.user = "nobody".to_string();
    let (_, out, err) = run(parts, "user-nobody", &spec)?;
    check(
        "id",
        out.lines().next(),
        Some("uid=65534(nobody) gid=65534(nogroup) groups=65534(nogroup)"),
    )?;
    check("home", out.lines().nth(1), Some("/home"))?;
    check("no capabilities", out.contains("CapEff:\t0000000000000000"), true)?;
    check("bounding set", out.contains("CapBnd:\t00000000a80425fb"), true)?;
    check("stderr can be opened", err.as_str(), "x\n")?;
    let (_, out, _) = run(parts, "user-root", &shell(script))?;
    check("id", out.lines().next(), Some("uid=0(root) gid=0(root) groups=0(root),10(wheel)"))?;
    check("capabilities", out.contains("CapEff:\t00000000a80425fb"), true)?;
    spec.process.user = "nope".to_string();
    let failure = start_failed(parts, "user-unknown", &spec)?;
    check(
        "failure",
        failure,
        StartFailure {
            code: 128,
            text: "unable to find user nope: no matching entries in passwd file".to_string(),
        },
    )?;
    Ok(String::new())
}

fn stdin(parts: &Parts) -> Outcome<String> {
    let mut spec = shell("md5sum; echo over");
    spec.process.stdio = Stdio::Pipes { stdin: true };
    let mut machine = boot(parts, "stdin", &spec)?;
    let data: Vec<u8> = (0..1_500_000u32).map(|number| ((number * 7) >> 3) as u8).collect();
    let sum = String::from_utf8(
        std::process::Command::new("md5sum")
            .arg("/dev/stdin")
            .stdin({
                let path = parts.work.join("stdin.bin");
                std::fs::write(&path, &data)?;
                std::fs::File::open(path)?
            })
            .output()?
            .stdout,
    )?;
    send_stdin(&mut machine, &data)?;
    let exit = exited(&mut machine)?;
    let out = text_of(&machine.log()?, Stream::Stdout);
    machine.power_off()?;
    check("cause", exit.cause, ExitCause::Code(0))?;
    check("sum", out.split_whitespace().next(), sum.split_whitespace().next())?;
    check("end", out.ends_with("over\n"), true)?;
    Ok(String::new())
}

/// Sends `data` to the container's stdin within the flow-control credit, followed by EOF.
fn send_stdin(machine: &mut Machine, data: &[u8]) -> Outcome<()> {
    let mut credit = STDIN_WINDOW as usize;
    let mut sent = 0;
    while sent < data.len() {
        let end = data.len().min(credit).min(sent + STDIN_DATA_MAX);
        if end > sent {
            machine.send(&HostToGuest::StdinData { bytes: data[sent..end].to_vec() })?;
            sent = end;
        } else {
            credit = machine.expect("stdin credit", |message| match message {
                GuestToHost::StdinCredit { upto } => Some(*upto as usize),
                _ => None,
            })?;
        }
    }
    machine.send(&HostToGuest::StdinEof)
}

fn terminal(parts: &Parts) -> Outcome<String> {
    let mut spec = shell(
        "stty size; tty; echo $TERM; trap 'stty size' WINCH; echo err >&2; read line; \
         echo got $line; \
         until [ \"$line\" = quit ]; do read line && echo and $line; done; \
         cat > /dev/null; exit 6",
    );
    // busybox's `read` fails in the same way when a trapped signal interrupts it as at EOF. The
    // script's read loop therefore ends on the word "quit", and EOF (Ctrl-D) is tested with `cat`.
    spec.process.stdio = Stdio::Terminal { stdin: true, rows: 40, columns: 100 };
    let mut machine = boot(parts, "terminal", &spec)?;
    let has = |text: &'static str| {
        move |log: &[berth_wire::record::Record]| text_of(log, Stream::Stdout).contains(text)
    };
    machine.log_until("40 100", has("40 100\r\n/dev/pts/0\r\nxterm\r\n"))?;
    machine.log_until("err", has("err"))?;
    let is_one_record = machine.log()?.iter().any(|record| record.payload == b"err\r\n");
    check("a line is one piece", is_one_record, true)?;
    machine.send(&HostToGuest::StdinData { bytes: b"hello\n".to_vec() })?;
    machine.log_until("got hello", has("got hello"))?;
    machine.send(&HostToGuest::Resize { rows: 50, columns: 120 })?;
    machine.send(&HostToGuest::StdinData { bytes: b"more\n".to_vec() })?;
    machine.log_until("and more", has("and more"))?;
    machine.log_until("50 120", has("50 120"))?;
    machine.send(&HostToGuest::StdinData { bytes: b"quit\n".to_vec() })?;
    machine.log_until("and quit", has("and quit"))?;
    // With a terminal, closing stdin has no effect. Ctrl-D on an empty line signals EOF.
    machine.send(&HostToGuest::StdinEof)?;
    machine.send(&HostToGuest::StdinData { bytes: vec![4] })?;
    check("cause", exited(&mut machine)?.cause, ExitCause::Code(6))?;
    machine.power_off()?;
    Ok(String::new())
}

fn missing_programs(parts: &Parts) -> Outcome<String> {
    let cases = [
        ("nope", 127, r#"exec: "nope": executable file not found in $PATH"#),
        ("/nope", 127, r#"exec: "/nope": stat /nope: no such file or directory"#),
        ("/etc/plain", 126, r#"exec: "/etc/plain": permission denied"#),
        ("/etc", 126, r#"exec: "/etc": is a directory"#),
    ];
    for (number, (program, code, text)) in cases.into_iter().enumerate() {
        let failure = start_failed(parts, &format!("missing-{number}"), &spec(&[program]))?;
        check(program, failure, StartFailure { code, text: text.to_string() })?;
    }
    let (exit, _, err) = run(parts, "garbage", &spec(&["garbage"]))?;
    check("garbage", exit.cause, ExitCause::Code(255))?;
    check("garbage", err.as_str(), "exec /bin/garbage: exec format error\n")?;
    Ok(String::new())
}

fn signals(parts: &Parts) -> Outcome<String> {
    let mut machine = boot(parts, "signals-kill", &spec(&["sleep", "1000"]))?;
    started(&mut machine)?;
    // The container's process is PID 1 of its namespace and has no signal handlers, so it ignores
    // SIGTERM. Only SIGKILL ends it.
    machine.send(&HostToGuest::Signal { number: 15 })?;
    machine.send(&HostToGuest::SampleStats)?;
    let stats = machine.expect("stats", |message| match message {
        GuestToHost::Stats(stats) => Some(stats.clone()),
        _ => None,
    })?;
    check("processes", stats.processes, 1)?;
    check("memory is counted", stats.memory > Bytes(0), true)?;
    machine.send(&HostToGuest::Signal { number: 9 })?;
    check("killed", exited(&mut machine)?.cause, ExitCause::Signal(9))?;
    machine.power_off()?;

    let mut machine = boot(
        parts,
        "signals-trap",
        &shell("trap 'echo bye; exit 3' TERM; echo up; while :; do sleep 1; done"),
    )?;
    machine.log_until("up", |log| !log.is_empty())?;
    machine.send(&HostToGuest::Signal { number: 15 })?;
    check("trapped", exited(&mut machine)?.cause, ExitCause::Code(3))?;
    check("output", text_of(&machine.log()?, Stream::Stdout).as_str(), "up\nbye\n")?;
    machine.power_off()?;
    Ok(String::new())
}

fn much_output(parts: &Parts) -> Outcome<String> {
    let script = "seq 1 750000; echo end >&2";
    let mut machine = boot(parts, "much_output", &shell(script))?;
    started(&mut machine)?;
    let (started_at, before) = (now(), machine.cpu_seconds()?);
    let exit = exited(&mut machine)?;
    let (took, cpu) = (started_at.elapsed(), machine.cpu_seconds()? - before);
    let log = machine.log()?;
    machine.power_off()?;
    let out = bytes_of(&log, Stream::Stdout);
    let expected: String = (1..=750_000).map(|number| format!("{number}\n")).collect();
    check("bytes", out.len(), expected.len())?;
    check("content", out == expected.as_bytes(), true)?;
    check("stderr", text_of(&log, Stream::Stderr).as_str(), "end\n")?;
    check("cause", exit.cause, ExitCause::Code(0))?;
    Ok(format!("{} bytes in {:.2} s, {cpu:.2} s of CPU", out.len(), took.as_secs_f64()))
}
