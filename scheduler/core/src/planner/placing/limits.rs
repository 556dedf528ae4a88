//! The limits of a placement worker: decisions per turn, items per command, and work in flight.

/// The limits of a placement worker.
#[derive(Clone, Copy, Debug)]
pub struct WorkerLimits {
    /// Speaks for commands of several clients.
    pub replica: u64,
    /// Identifies this worker among all planners of the cell.
    pub planner: u64,
    /// Decisions of one turn.
    pub turn_items: usize,
    /// Items of one command.
    pub batch_items: usize,
    /// Bytes at which a command is full; a gang may need more, up to `command_bytes`.
    pub batch_bytes: usize,
    pub command_bytes: usize,
    /// Commands under way.
    pub batches: usize,
    /// Of these, so many go whatever they hold.
    pub small_batches: usize,
    /// Longest time for which a place may be held, in milliseconds.
    pub max_hold_ms: Option<u64>,
    /// Whether the fleets may be older than the cell, so that a refusal has to be confirmed.
    pub confirms: bool,
}

impl WorkerLimits {
    /// For a log whose commands hold `command_bytes` at most.
    pub fn new(replica: u64, command_bytes: usize, max_hold_ms: Option<u64>) -> Self {
        // What an entry of the log holds beside other commands.
        const ENTRY_BYTES: usize = 224 << 10;
        // Envelope and command around the items.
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
