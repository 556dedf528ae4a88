//! The protocol in which a node reports the steps of a migration to its switch.
//!
//! Each migration has its own connection, on a socket that earlier releases lack. Closing the
//! connection before the last step aborts the switch's part.

use super::arrival::Arrival;
use super::conflicts;
use super::departure::Departure;
use super::message::VmTag;
use crate::datapath::Datapath;
use crate::state::NicSocketSpec;
use berth_model::HostId;
use berth_node_base::control::{self, ControlError, ControlLink};
use berth_node_base::error_chain::with_causes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};

/// No longer than the name of the switch's other socket, because socket paths are limited.
const SOCKET: &str = "moves.sock";
/// Time for which the source's node waits for the target's switch, which may never respond.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's connection to its switch for one side of one migration.
pub struct MigrationLink(ControlLink);

/// Requests a new fabric from the switch's main loop, which responds once it is in use.
type Rebuilds = mpsc::Sender<oneshot::Sender<()>>;

/// The switch responds to `Depart`, `Expect` and `Left` with `()`, once it is ready.
#[derive(Serialize, Deserialize)]
enum Step {
    Depart { socket_id: String, to: HostId },
    Paused { since: Duration },
    Left,
    Expect { socket_id: String, vm: NicSocketSpec, from: HostId },
    Resumed,
}

impl MigrationLink {
    /// On the source, once the target is ready: prepares to mirror the VM's frames to `to`.
    pub async fn depart(
        run_directory: &Path,
        socket_id: String,
        to: HostId,
    ) -> Result<MigrationLink, ControlError> {
        MigrationLink::open(run_directory, &Step::Depart { socket_id, to }).await
    }

    /// On the target, before the copy starts: connects a VM that will arrive from the host `from`.
    /// Other VMs keep reaching the source until the node plugs the NIC socket in.
    pub async fn expect(
        run_directory: &Path,
        socket_id: String,
        vm: NicSocketSpec,
        from: HostId,
    ) -> Result<MigrationLink, ControlError> {
        MigrationLink::open(run_directory, &Step::Expect { socket_id, vm, from }).await
    }

    /// On the source: reports that the VM paused `since` ago. Does not wait for the switch.
    pub async fn paused(&mut self, since: Duration) -> Result<(), ControlError> {
        self.0.send(&Step::Paused { since }).await
    }

    /// On the source: reports that the target owns the VM. Call this before the source's VM is
    /// powered off, because frames for a closing tap are lost.
    pub async fn left(mut self) -> Result<(), ControlError> {
        self.0.ask(&Step::Left).await
    }

    /// On the target: reports that the VM runs. Does not wait for the switch.
    pub async fn resumed(mut self) -> Result<(), ControlError> {
        self.0.send(&Step::Resumed).await
    }

    async fn open(run_directory: &Path, first: &Step) -> Result<MigrationLink, ControlError> {
        let mut link = ControlLink::connect(&run_directory.join(SOCKET), &control::hello()).await?;
        link.ask::<_, ()>(first).await?;
        Ok(MigrationLink(link))
    }
}

pub async fn listen(run_directory: &Path) -> Result<UnixListener, ControlError> {
    control::bind(&run_directory.join(SOCKET)).await
}

/// Serves the node's migrations until it is dropped.
pub async fn serve(listener: UnixListener, datapath: Arc<Datapath>, rebuilds: Rebuilds) {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => connections.push(serve_one(stream, &datapath, &rebuilds)),
                Err(error) => {
                    tracing::warn!(%error, "switch cannot accept a connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            },
            Some(served) = connections.next() => if let Err(error) = served {
                tracing::warn!(error = with_causes(&error),
                    "cannot forward the frames of a migrating container VM");
            },
        }
    }
}

async fn serve_one(
    stream: UnixStream,
    datapath: &Datapath,
    rebuilds: &Rebuilds,
) -> Result<(), ControlError> {
    let link = ControlLink::open(stream, &control::hello()).await?;
    let mut connection = Connection { link, datapath, rebuilds };
    match connection.link.receive().await? {
        Some(Step::Depart { socket_id, to }) => connection.depart(&socket_id, to).await,
        Some(Step::Expect { socket_id, vm, from }) => connection.arrive(&socket_id, vm, from).await,
        Some(Step::Paused { .. } | Step::Left | Step::Resumed) | None => Ok(()),
    }
}

/// The switch's end of a [`MigrationLink`].
struct Connection<'a> {
    link: ControlLink,
    datapath: &'a Datapath,
    rebuilds: &'a Rebuilds,
}

impl Connection<'_> {
    async fn depart(&mut self, socket_id: &str, to: HostId) -> Result<(), ControlError> {
        let migrations = &self.datapath.migrations;
        let mut departure =
            Departure::begin(self.datapath, socket_id, to).map_err(ControlError::Io)?;
        departure.tick(self.datapath.fabric().state());
        let (tag, accepted) = (VmTag::of(departure.vm.container), Arc::clone(&departure.accepted));
        migrations.table().departures.insert(tag, departure);
        let with_departure = |step: &dyn Fn(&mut Departure)| {
            migrations.table().departures.get_mut(&tag).map(step);
        };
        let steps = async {
            // The rebuild starts the ticks that repeat the offer.
            self.rebuild().await;
            let _unanswered = tokio::time::timeout(ACCEPT_TIMEOUT, accepted.notified()).await;
            self.link.send(&()).await?;
            let Some(Step::Paused { since }) = self.link.receive().await? else { return Ok(()) };
            with_departure(&|departure| departure.pause(since));
            let Some(Step::Left) = self.link.receive().await? else { return Ok(()) };
            with_departure(&Departure::leave);
            self.respond().await
        };
        let served = steps.await;
        migrations.table().departures.retain(|other, it| *other != tag || it.has_left());
        served
    }

    async fn arrive(
        &mut self,
        socket_id: &str,
        vm: NicSocketSpec,
        from: HostId,
    ) -> Result<(), ControlError> {
        let (datapath, tag) = (self.datapath, VmTag::of(vm.container));
        let migrations = &datapath.migrations;
        // The VM may be returning while this switch still forwards its frames.
        migrations.table().departures.retain(|_, departure| !conflicts(&departure.vm, &vm));
        migrations.table().arrivals.insert(tag, Arrival::new(socket_id.to_owned(), vm, from));
        let steps = async {
            self.respond().await?;
            let Some(Step::Resumed) = self.link.receive().await? else { return Ok(()) };
            let held = migrations.table().arrivals.get_mut(&tag).map(Arrival::resume);
            held.into_iter().flatten().for_each(|frame| datapath.to_vm(socket_id, frame, "cable"));
            Ok(())
        };
        let served = steps.await;
        migrations.table().arrivals.retain(|_, it| it.socket_id != socket_id || it.has_resumed());
        self.rebuild().await;
        served
    }

    async fn respond(&mut self) -> Result<(), ControlError> {
        self.rebuild().await;
        self.datapath.applied().await;
        self.link.send(&()).await
    }

    async fn rebuild(&self) {
        let (done, rebuilt) = oneshot::channel();
        // Both operations fail only while the switch stops.
        let _ = self.rebuilds.send(done).await;
        let _ = rebuilt.await;
    }
}
