//! Runs the moves of a datastore drain on a copy of the fleet, for its preview.
//!
//! Does not: copy images, or migrate the container VMs that only read an image there.

use super::{deltas, destination, reservation_move, target, to_move};
use crate::api::Api;
use crate::errors::Problem;
use crate::lookup;
use berth_model::mobility::DiskMove;
use berth_model::view::DrainRequest;
use berth_model::{CommandBody, DatastoreId, VmState, VolumeWork};
use berth_scheduler::Fleet;
use berth_scheduler_core::whatif::after_step;
use std::sync::Arc;

pub(crate) struct DryRun {
    pub commands: Vec<CommandBody>,
    /// The objects that would stay, each with the reason.
    pub obstacles: Vec<String>,
    fleet: Arc<Fleet>,
}

/// Describes the files that the drain would leave. Fails like the drain if no host can search the datastore.
pub(crate) async fn unknown_files(
    api: &Api,
    fleet: &Fleet,
    datastore: &str,
) -> Result<Vec<String>, Problem> {
    let all = super::unknown(api, fleet, lookup::datastore(fleet, datastore)?).await?;
    let describe = |path: String| match path.starts_with("replaced/") {
        true => format!("{path} stays: see `berth replaced-disk ls`"),
        false => format!("{path} stays: the files belong to no known volume"),
    };
    Ok(all.into_iter().map(describe).collect())
}

impl DryRun {
    pub fn of(
        fleet: &Arc<Fleet>,
        datastore: &str,
        request: DrainRequest,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<DryRun, Problem> {
        let datastore = lookup::datastore(fleet, datastore)?;
        let route = (datastore.id, target(fleet, datastore, request)?);
        let close =
            CommandBody::SetDatastoreMaintenance { datastore: datastore.id, maintenance: true };
        let mut this = DryRun {
            fleet: after_step(fleet, close.clone())?,
            commands: vec![close],
            obstacles: Vec::new(),
        };
        // The CLI repeats its request for as long as disks move, because one move can allow another.
        let mut left = usize::MAX;
        loop {
            this.obstacles.clear();
            this.request(route, is_cancelled);
            if !(1..left).contains(&this.obstacles.len()) {
                return Ok(this);
            }
            left = this.obstacles.len();
        }
    }

    fn request(
        &mut self,
        (from, to): (DatastoreId, Option<DatastoreId>),
        is_cancelled: &dyn Fn() -> bool,
    ) {
        let fleet = Arc::clone(&self.fleet);
        for volume in to_move(&fleet, from)
            .into_iter()
            .filter_map(|id| fleet.volume(id))
            .take_while(|_| !is_cancelled())
        {
            let start = |to| CommandBody::StartVolumeJob {
                id: volume.id,
                work: Box::new(VolumeWork::Move { to }),
            };
            self.step(
                &format!("volume {}", volume.name),
                destination(&self.fleet, volume, to).map(start),
            );
        }
        let vms = fleet.containers().filter(|vm| {
            vm.datastore == Some(from) && !matches!(vm.state, VmState::Removing { .. })
        });
        for vm in vms.take_while(|_| !is_cancelled()) {
            let command = deltas::destination(&self.fleet, (from, to), vm.spec.demand.disk)
                .and_then(|to| {
                    let disks = DiskMove { container: vm.id, to, with_volumes: false };
                    deltas::migration(&self.fleet, vm.id, Some(disks), "")
                        .map_err(|why| why.to_string())
                });
            self.step(&vm.name, command);
        }
        for held in fleet.reservations_at(from) {
            self.step(&held.id.to_string(), reservation_move(&self.fleet, held, (from, to)));
        }
    }

    fn step(&mut self, name: &str, command: Result<CommandBody, String>) {
        let outcome = command.and_then(|command| {
            self.fleet = after_step(&self.fleet, command.clone()).map_err(|why| why.to_string())?;
            self.commands.push(command);
            Ok(())
        });
        self.obstacles.extend(outcome.err().map(|why| format!("{name} stays: {why}")));
    }
}
