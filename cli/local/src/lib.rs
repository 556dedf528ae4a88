//! `berth up`: runs a whole cell on one machine, as real processes.
//!
//! ```text
//!  lock state ─► check tools ─► identity ─► adopt what runs ─► network ─► certificates, configs
//!      ─► start what is missing ─► wait until ready ─► supervise ─► (Ctrl-C, berth down) take down
//! ```
//! Guarantees: unmet requirements are reported before anything is created. A failed start stops and
//! removes the processes and the network that it created. If `up` is killed at any point, the next
//! `up` adopts the running processes and `down` removes the remains. The cell's state survives a
//! restart.
//!
//! It acts on this machine only.

pub mod api;
pub mod arguments;
pub mod cell_file;
mod certificates;
mod configs;
pub mod down;
mod firewall;
mod guests;
pub mod identity;
pub mod isolation;
mod launch;
mod machine;
mod members;
mod network;
mod plan;
mod ports;
pub mod power;
mod preload;
pub mod process_id;
mod resolver;
mod shell;
mod signals;
pub mod state;
mod subnet;
mod summary;
mod uplinks;

use anyhow::{Context, Result, bail};
use arguments::UpArguments;
use berth_cli_base::logging::LogFormat;
use berth_cli_base::progress::{Progress, line};
use berth_cli_base::{clock, units};
use cell_file::CellFile;
use identity::{CellShape, Identity};
use isolation::Isolation;
use members::Members;
use resolver::Resolver;
use signals::{SignalRequest, Signals};
use state::StateLock;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Timeout from the start of the cell's first process until the cell serves requests. Includes the
/// time that nodes take to test their QEMU accelerator by booting a guest.
const READY_TIMEOUT: Duration = Duration::from_secs(150);

/// Prepares the guest kernel and initramfs, and returns their directory.
pub type PrepareAssets = fn() -> Result<PathBuf>;

/// Starts a cell and, unless detached, supervises it until it is shut down.
pub async fn up(
    arguments: UpArguments,
    log_format: LogFormat,
    prepare_assets: PrepareAssets,
) -> Result<()> {
    arguments.validate()?;
    let mut signals = Signals::listen()?;
    let mut progress = Progress::new();
    let (state, is_new_directory) = state::open(arguments.state.clone())?;
    let lock = StateLock::take_or_fail(&state)?;
    let prepared = prepare(&arguments, &state, &mut progress, log_format, prepare_assets);
    if prepared.is_err() && is_new_directory {
        state::discard_unused(&state);
    }
    let mut run = prepared?;
    let started = tokio::select! {
        started = start(&mut run, &arguments, &mut progress) => started,
        request = signals.next() => match request {
            SignalRequest::TakeDown => Err(anyhow::anyhow!("interrupted")),
            SignalRequest::LetGo => Err(anyhow::anyhow!("interrupted by `berth down`")),
        },
    };
    if let Err(error) = started.and_then(|()| lock.announce(&state)) {
        undo(run, &mut progress).await;
        return Err(error);
    }
    summary::print(&state, &run.cell, run.adopted, !arguments.preload.is_empty());
    if arguments.detach {
        drop(lock);
        return detach(&state).await.with_context(|| {
            let state = state.display();
            format!(
                "the cell runs without a supervisor; see {state}/log/up.log, and then repeat this \
                 command or run `berth down --state {state}`"
            )
        });
    }
    line("\nTo stop the container VMs and the cell, press Ctrl-C or run `berth down`.");
    let request = supervise(&mut run, &mut signals).await;
    match request {
        SignalRequest::TakeDown => {
            down::take_down(&state, &run.cell, &mut progress, &mut signals).await
        }
        SignalRequest::LetGo => {
            line("handed over to `berth down`");
            Ok(())
        }
    }
}

/// The state of `berth up` while it starts and supervises a cell.
struct CellStartup {
    state: PathBuf,
    assets: PathBuf,
    identity: Identity,
    cell: CellFile,
    resolver: Resolver,
    machine: Option<network::MachineLock>,
    members: Members,
    /// Number of already running processes that were adopted.
    adopted: usize,
    /// True if the cell's network existed before this start.
    network_existed: bool,
}

/// Runs the startup steps that change nothing outside the state directory.
fn prepare(
    arguments: &UpArguments,
    state: &Path,
    progress: &mut Progress,
    log_format: LogFormat,
    prepare_assets: PrepareAssets,
) -> Result<CellStartup> {
    progress.begin("tools");
    let simulated = arguments.simulated();
    berth_cli_base::tools::require(simulated)?;
    let assets = arguments.assets(prepare_assets)?;
    if !simulated {
        berth_cli_base::tools::require_assets(&assets)?;
    }
    progress.done(if simulated { "hypervisor is simulated" } else { "all found" });

    progress.begin("cell");
    let previous = CellFile::read(state)?;
    let shape = CellShape {
        replicas: arguments.replicas,
        hosts: arguments.hosts,
        clusters: arguments.clusters(),
    };
    let identity = Identity::load_or_create(state, &shape)?;
    let (isolation, reason) = isolation::decide(arguments.isolation)?;
    arguments.fit(isolation)?;
    let network_existed = network::exists(&arguments.name);
    // Take the machine-wide network lock, and hold it from choosing a subnet until that subnet is
    // configured, so that two cells cannot choose the same subnet.
    let machine = match isolation {
        Isolation::Namespaces => Some(network::lock_machine()?),
        Isolation::Processes => None,
    };
    let resolver = resolver::detect();
    let inputs = plan::PlanInputs {
        identity: &identity,
        name: &arguments.name,
        state,
        ports: ports::Ports::new(arguments.port_base)?,
        port_base: arguments.port_base,
        subnet: match isolation {
            Isolation::Namespaces => Some(subnet(arguments, previous.as_ref(), network_existed)?),
            Isolation::Processes => None,
        },
        resolver: &resolver,
    };
    let mut cell = inputs.plan();
    require_short_paths(&cell)?;
    require_same(previous.as_ref(), &cell)?;
    let mut members = Members::new(log_format);
    let adopted = members.adopt(&mut cell)?;
    require_free_ports(&cell)?;
    progress.done(format!("{} in {}", cell.cell, state.display()));
    if let Some(reason) = reason {
        progress.note(format!(
            "hosts run as plain processes on loopback; namespaces are unavailable: {reason}"
        ));
    }
    if adopted > 0 {
        progress.note(format!("adopted {adopted} running processes"));
    }
    let state = state.to_owned();
    Ok(CellStartup {
        state,
        assets,
        identity,
        cell,
        resolver,
        machine,
        members,
        adopted,
        network_existed,
    })
}

/// Returns the cell's previous subnet if its network still exists, or else a free subnet.
fn subnet(
    arguments: &UpArguments,
    previous: Option<&CellFile>,
    network_exists: bool,
) -> Result<subnet::Subnet> {
    let previous_subnet =
        previous.filter(|cell| cell.name == arguments.name).and_then(|cell| cell.subnet);
    match previous_subnet {
        Some(subnet) if network_exists => Ok(subnet),
        None if network_exists => bail!(
            "bridge {} exists and belongs to another cell with this name; choose another --name",
            network::bridge(&arguments.name)
        ),
        Some(_) | None => network::choose_subnet(&arguments.name),
    }
}

/// Checks that the Unix socket paths in each host's run directory fit the kernel's limit of 107
/// bytes.
fn require_short_paths(cell: &CellFile) -> Result<()> {
    const LONGEST: &str = "keeper.sock";
    for host in &cell.hosts {
        let length = host.run.join(LONGEST).as_os_str().len();
        if length > 107 {
            bail!(
                "socket path {} is {} bytes too long; choose a shorter --state",
                host.run.join(LONGEST).display(),
                length - 107
            );
        }
    }
    Ok(())
}

/// Checks that a cell that is already running was started with the options of this `berth up`,
/// because running processes are reused and keep their old configuration.
fn require_same(previous: Option<&CellFile>, planned: &CellFile) -> Result<()> {
    let Some(previous) = previous else { return Ok(()) };
    if previous.processes.iter().all(|process| process.running().is_none())
        && previous.name == planned.name
    {
        return Ok(());
    }
    let differs = [
        ("--name", previous.name != planned.name),
        ("--port-base", previous.port_base != planned.port_base),
        ("--isolation", previous.isolation != planned.isolation),
    ];
    match differs.iter().find(|(_, differs)| *differs) {
        None => Ok(()),
        Some((option, _)) => bail!(
            "a cell is running from this state directory with a different {option} ({}, ports from \
             {}, {}); stop it with `berth down`, or use the same value",
            previous.name,
            previous.port_base,
            previous.isolation.name()
        ),
    }
}

/// Checks that the ports that the cell needs in the machine's root network namespace are free. The
/// hosts' own namespaces need no check, because no other program listens there.
fn require_free_ports(cell: &CellFile) -> Result<()> {
    let on_machine = cell
        .processes
        .iter()
        .filter(|process| process.namespace.is_none() && process.running().is_none());
    let mut addresses: Vec<std::net::SocketAddr> = on_machine
        .flat_map(|process| process.addresses.values().copied())
        .map(|address| match cell.isolation {
            Isolation::Processes => address,
            // The address of the cell's network bridge may not exist yet, so check on loopback
            // whether the port is free.
            Isolation::Namespaces => (std::net::Ipv4Addr::LOCALHOST, address.port()).into(),
        })
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    let advice = format!(
        "stop that program, or choose another --port-base (the cell uses {} and up, {} ports)",
        cell.port_base,
        ports::SPAN
    );
    ports::require_free(&addresses, &advice)
}

/// Creates the network, starts the processes and waits until they are ready.
async fn start(
    run: &mut CellStartup,
    arguments: &UpArguments,
    progress: &mut Progress,
) -> Result<()> {
    let state = run.state.clone();
    run.identity.save(&state)?;
    run.cell.write(&state)?;
    configs::create_directories(&state, &run.cell)?;

    progress.begin("certificates");
    let authority = certificates::authority(&state, &run.cell.cell.to_string())?;
    certificates::issue(&state, &authority, &run.cell)?;
    let share = machine::share(arguments.hosts, arguments.host_cpus, arguments.host_memory_mib)?;
    let settings = configs::CellSettings {
        clusters: arguments.clusters(),
        racks: arguments.racks.into(),
        assets: run.assets.clone(),
        hypervisor: arguments.hypervisor.into(),
        accelerator: arguments.accelerator.into(),
        spares: arguments.spares.into(),
        host_cpu_milli: share.cpu_milli,
        host_memory_mib: share.memory_mib,
        registries: arguments.registries(),
        network_drivers: arguments.drivers(run.cell.subnet.is_some()),
        uplinks: arguments.uplinks.clone(),
        vxlan: arguments.vxlan,
        ports_at_hosts: arguments.ports_at_hosts,
        allow_unconfined: arguments.allow_unconfined,
    };
    configs::write(&state, &run.cell, &settings)?;
    run.resolver.write(&state)?;
    progress.done("mutual TLS between all processes");

    progress.begin("network");
    match run.cell.subnet.zip(run.machine.take()) {
        None => {
            progress.done(
                "hosts share this machine's network; guests have no outside access, which would \
                 expose its loopback",
            );
        }
        Some((subnet, machine)) => {
            let network =
                network::Network { name: run.cell.name.clone(), subnet, hosts: arguments.hosts };
            let nodes: Vec<u16> = run.cell.addresses("nodes").map(|nodes| nodes.port()).collect();
            let mut notes = network.set_up(&machine, &nodes, &run.resolver)?.into_iter();
            uplinks::set_up(&run.cell.name, arguments.hosts, &arguments.uplinks)?;
            progress.done(notes.next().unwrap_or_default());
            notes.for_each(|note| progress.note(note));
        }
    }

    progress.begin("processes");
    run.members.start_missing(&mut run.cell)?;
    run.cell.write(&state)?;
    let started = run.members.started(&run.cell).len();
    progress.done(format!(
        "{started} started: {}, {} with node, keeper and switch ({})",
        summary::count(run.cell.addresses("api").count(), "scheduler"),
        summary::count(run.cell.hosts.len(), "host"),
        share
    ));
    share.note.iter().for_each(|note| progress.note(note));

    let CellStartup { cell, members, .. } = run;
    let ready = async {
        api::wait_ready(cell, READY_TIMEOUT, progress).await?;
        // The command that started the background supervisor has loaded the images.
        if !arguments.preload.is_empty() && !arguments.own_session {
            progress.begin("images");
            progress.done(preload::load_all(cell, &arguments.preload).await?);
        }
        Ok(())
    };
    tokio::select! {
        ready = ready => ready,
        loss = members.first_loss(cell) => Err(loss),
    }
}

/// Rolls back a failed `berth up`: stops the processes that this invocation started, and keeps the
/// processes that were already running.
async fn undo(mut run: CellStartup, progress: &mut Progress) {
    // Release the machine-wide network lock first, because removing the cell's network acquires
    // that lock again.
    drop(run.machine.take());
    progress.begin("undo");
    let started = run.members.started(&run.cell);
    let mut failures = Vec::new();
    if let Err(error) = members::stop(&started, Duration::from_secs(10)).await {
        failures.push(format!("{error:#}"));
    }
    if run.adopted == 0 && !run.network_existed {
        failures.extend(guests::power_off(&run.cell).await.err().map(|e| format!("{e:#}")));
        failures.extend(down::remove_network(&run.cell).err().map(|e| format!("{e:#}")));
        if failures.is_empty() {
            failures.extend(down::forget(&run.state, &run.cell).err().map(|e| format!("{e:#}")));
        }
    }
    match failures.is_empty() {
        true if run.adopted > 0 => progress.done(format!(
            "{} processes that ran before keep running; stop them with `berth down --state {}`",
            run.adopted,
            run.state.display()
        )),
        true => progress.done("stopped the started processes; the state is kept"),
        false => progress.done(format!(
            "{}; retry with `berth down --state {}`",
            failures.join("; "),
            run.state.display()
        )),
    }
}

/// Supervises the processes until a signal arrives.
async fn supervise(run: &mut CellStartup, signals: &mut Signals) -> SignalRequest {
    let CellStartup { state, cell, members, .. } = run;
    let report = |cell: &CellFile, text: &str| {
        line(&format!("{} {text}", units::time(clock::wall().0)));
        if let Err(error) = cell.write(state) {
            line(&format!("{error:#}"));
        }
    };
    tokio::select! {
        () = members.keep_alive(cell, report) => SignalRequest::TakeDown,
        request = signals.next() => request,
    }
}

/// Starts a background supervisor and waits until it has taken over the cell.
async fn detach(state: &Path) -> Result<()> {
    let path = state.join("log/up.log");
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| format!("cannot open {}", path.display()))?;
    let arguments = std::env::args_os().skip(1).filter(|argument| argument != "--detach");
    let child = Command::new(launch::own_program()?)
        .args(arguments)
        .arg("--own-session")
        .stdin(Stdio::null())
        .stdout(log.try_clone().context("cannot duplicate a log file")?)
        .stderr(log)
        .spawn()
        .context("cannot start the supervisor")?;
    let supervisor = process_id::ProcessIdentity::of(child.id())?
        .context("the supervisor exited immediately")?;
    StateLock::handed_to(state, &supervisor, READY_TIMEOUT + Duration::from_secs(30))
        .await
        .context("the background supervisor did not take over")?;
    line(&format!(
        "\nberth runs in the background (pid {}, log {}); stop it with `berth down --state {}`",
        supervisor.pid,
        path.display(),
        state.display()
    ));
    Ok(())
}
