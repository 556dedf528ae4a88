//! Which incarnation of its cell a host follows: refuses the others, and takes an operator's order
//! to change.
//!
//! The order is a file in the state directory, so that only the host's own administrator can give it.

use super::{FLOOR, GenerationCheck, Session, SessionContext, link};
use berth_model::session::Lineage;
use berth_model::{CellId, Incarnation};
use berth_node_base::state_file::StateFile;
use berth_wire::envelope::Format;
use berth_wire::tls::Tls;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::path::Path;

const REJOIN: StateFile<Rejoin> = StateFile::new("rejoin", Format(0x4e10));
/// The key of the order's address among the configured schedulers. No replica has this number.
const SEED: u64 = 0;

#[derive(Clone, Serialize, Deserialize)]
struct Rejoin {
    /// The order lapses once the host has left this incarnation.
    from: Incarnation,
    to: Incarnation,
    scheduler: SocketAddr,
}

/// Orders the node to follow the scheduler at this address from its next start. Returns false if it
/// follows that scheduler's incarnation already.
pub async fn order_rejoin(
    tls: &Tls,
    scheduler: SocketAddr,
    state_directory: &Path,
) -> io::Result<bool> {
    let (_, link::Offer { lineage, .. }) =
        link::open(tls, scheduler).await.map_err(io::Error::other)?;
    let unknown = "the scheduler has no cell yet, or runs an earlier release; upgrade it first";
    let to = lineage.ok_or_else(|| io::Error::other(unknown))?.incarnation;
    let Some(floor) = FLOOR.load(state_directory)? else { return Ok(false) };
    REJOIN.store(state_directory, &Rejoin { from: floor.incarnation, to, scheduler })?;
    Ok(floor.incarnation != to)
}

/// Returns the generation check of a starting node, and applies a pending order to rejoin.
pub(super) fn generation_check(context: &mut SessionContext) -> GenerationCheck {
    let mut check = GenerationCheck::new(context.floor);
    let order = REJOIN.load(&context.state_directory).unwrap_or_else(|error| {
        tracing::error!(%error, "cannot read the order to rejoin; repeat `berth host rejoin`");
        None
    });
    check.left = order.as_ref().map(|order| order.from);
    if let Some((order, floor)) = order.zip(context.floor)
        && order.from == floor.incarnation
        && order.from != order.to
    {
        check.rejoin(floor.cell, order.to);
        context.heard = None;
        context.seeds = [(SEED, order.scheduler)].into();
    }
    check
}

impl Session {
    /// Whether this host may follow the connected scheduler, which is of this incarnation. Logs why not.
    pub(super) fn admits(&self, cell: CellId, incarnation: Incarnation) -> bool {
        let is_recovered = self.offered == Some(Lineage { incarnation, is_recovered: true });
        let admits = self.generation_check.admits(cell, Lineage { incarnation, is_recovered });
        if !admits {
            tracing::error!(%cell, incarnation = incarnation.0,
                "ignoring a scheduler whose cell was created anew, or replaced by a recovery; stop \
                 that scheduler, or if it is the right one, run `berth host rejoin` on this host");
        }
        admits
    }
}
