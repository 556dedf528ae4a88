//! The limits of a placement worker: decisions per turn, items per command, and work in flight.

/// The limits of a placement worker.
#[derive(Clone, Copy, Debug)]
pub struct WorkerLimits {
    /// This replica's id. It is the principal of commands that combine several clients' requests.
    pub replica: u64,
    /// Identifies this worker among all planners of the cell.
    pub planner: u64,
    /// Maximum number of decisions per call of `PlacementWorker::turn`.
    pub turn_items: usize,
    /// Maximum number of placements per `Reserve` command.
    pub batch_items: usize,
    /// Size in bytes at which a command is full. A gang may exceed it, up to `command_bytes`.
    pub batch_bytes: usize,
    pub command_bytes: usize,
    /// Maximum number of commands in flight.
    pub batches: usize,
    /// Number of `Reserve` commands that may be in flight however few items they hold. Beyond it,
    /// the worker waits for enough items to build a larger command.
    pub small_batches: usize,
    /// Maximum lifetime of a reservation, in milliseconds.
    pub max_hold_ms: Option<u64>,
    /// Whether the local fleet may be stale, so that the replica must confirm that it is up to date
    /// before refusing a request.
    pub confirms: bool,
}

impl WorkerLimits {
    /// Default limits for a log whose commands are at most `command_bytes` long.
    pub fn new(replica: u64, command_bytes: usize, max_hold_ms: Option<u64>) -> Self {
        // Size limit in bytes for a `Reserve` command, low enough that the command can share a Raft
        // log entry with others.
        const ENTRY_BYTES: usize = 224 << 10;
        // Reserve 1 KiB of the command size limit for the envelope and for the `Reserve` command's
        // fields other than its items.
        let command_bytes = command_bytes.saturating_sub(1 << 10);
        Self {
            replica,
            planner: replica,
            turn_items: 4096,
            batch_items: 2048,
            batch_bytes: command_bytes.min(ENTRY_BYTES),
            command_bytes,
            batches: 16,
            small_batches: 2,
            max_hold_ms,
            confirms: false,
        }
    }
}
