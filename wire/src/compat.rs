//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

use crate::channel::{Endpoint, Full};

#[cfg(feature = "tls")]
pub mod in_root {
    pub mod strangers {
        pub use crate::unauthenticated::*;
        pub use crate::unauthenticated::{
            UnauthenticatedLimit as Strangers, UnauthenticatedPermit as Stranger,
        };
    }
}

#[doc(hidden)]
impl Endpoint {
    pub fn send_whole(&mut self, payload: Vec<u8>) -> Result<(), Full> {
        self.send_owned(payload)
    }

    pub fn in_step(&self) -> bool {
        self.is_in_sync()
    }
}

pub mod in_nfs {
    pub use crate::nfs::ping as ask;
}

#[cfg(feature = "tls")]
pub mod in_pki {
    pub use crate::pki::store_credentials as keep;
}

#[cfg(feature = "tls")]
#[doc(hidden)]
impl crate::tls::Trust {
    pub fn anybody() -> Result<Self, rustls::Error> {
        Self::accept_any_server()
    }
}
