//! Released names that berth itself does not use.

use crate::syslog::SyslogOptions;

pub mod in_nic {
    pub use crate::nic::nic_socket_directory as cables;
}

#[doc(hidden)]
impl SyslogOptions {
    pub fn wrong(&self) -> Option<&str> {
        self.first_malformed_server()
    }
}

pub mod in_tap {
    pub use crate::tap::any_exists as is_any_there;
}
