//! Released names that berth itself does not use.

pub mod definition;

use crate::Invalid;
use crate::container::request::CreateRequest;
use crate::container::spec::ContainerOptions;
use crate::filter::Filters;
use crate::network::nic::{EndpointRequest, NicOptions};
use crate::volume::mounts::Mount;
use crate::volume::{VolumeRequest, VolumeSettings};

#[doc(hidden)]
impl CreateRequest {
    pub fn wanted(&self) -> Result<ContainerOptions, Invalid> {
        self.options()
    }
}

pub mod in_container_stats {
    pub use crate::container::stats::empty_stats as nothing;
}

#[doc(hidden)]
impl Filters {
    pub fn truth(&self, name: &str) -> Result<Option<bool>, Invalid> {
        self.boolean(name)
    }
}

#[doc(hidden)]
impl EndpointRequest {
    pub fn wish(&self) -> Result<NicOptions, Invalid> {
        self.validate()
    }
}

#[doc(hidden)]
impl VolumeRequest {
    pub fn wish(self) -> Result<VolumeSettings, Invalid> {
        self.validate()
    }
}

#[doc(hidden)]
impl Mount {
    pub fn wrong(&self, text: &str) -> Invalid {
        self.config_error(text)
    }
}
