//! Why a channel does not take a message, or cannot go on.

/// The message was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("the channel's window is full; retry after the peer has acknowledged messages")]
    Window,
    #[error("message of {length} bytes exceeds the channel's limit of {limit}")]
    TooLong { length: usize, limit: usize },
}

/// The channel cannot go on as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    /// On a host: connect again, or call `reconnected` with a new nonce on the same pipe. On a
    /// guest: nothing to do, the channel tells the host by itself.
    #[error("the channel is out of sync; the host must repeat the handshake")]
    OutOfStep,
    #[error("the guest has lost the state of this channel; it is not the same guest as before")]
    GuestForgot,
    #[error("the peer uses channel protocol {min} to {max}, which this build does not support")]
    Protocol { min: u16, max: u16 },
}
