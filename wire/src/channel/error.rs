//! Errors of the guest channel.

/// The reason why a message could not be queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("the channel's window is full; retry after the peer has acknowledged messages")]
    Window,
    #[error("message of {length} bytes exceeds the channel's limit of {limit}")]
    TooLong { length: usize, limit: usize },
}

/// An error that interrupts or ends the channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    /// The byte stream was corrupt or violated the protocol, so the handshake must be repeated. A
    /// host must reconnect, or call `reconnected` with a new nonce on the same pipe. A guest need
    /// not act, because its endpoint sends the host a `Lost` frame.
    #[error("the channel is out of sync; the host must repeat the handshake")]
    OutOfStep,
    #[error("the guest has lost the state of this channel; it is not the same guest as before")]
    GuestForgot,
    #[error("the peer uses channel protocol {min} to {max}, which this build does not support")]
    Protocol { min: u16, max: u16 },
}
