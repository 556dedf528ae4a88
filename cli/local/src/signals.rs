//! Signal handling for `berth up` and `berth down`.
//!
//! SIGINT and SIGTERM stop the cell. SIGUSR1, which `berth down` sends, makes the supervisor exit
//! and leave the cell running. SIGHUP is ignored, so closing the terminal does not stop the cell.

use anyhow::{Context, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The action that a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalRequest {
    TakeDown,
    /// Exit and leave the shutdown of the cell to `berth down` (SIGUSR1).
    LetGo,
}

#[derive(Debug)]
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hand_over: Signal,
    _hangup: Signal,
}

impl Signals {
    pub fn listen() -> Result<Signals> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Signals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hand_over: listen(SignalKind::user_defined1())?,
            _hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal and returns its request. Cancel-safe.
    pub async fn next(&mut self) -> SignalRequest {
        tokio::select! {
            _ = self.interrupt.recv() => SignalRequest::TakeDown,
            _ = self.terminate.recv() => SignalRequest::TakeDown,
            _ = self.hand_over.recv() => SignalRequest::LetGo,
        }
    }
}
