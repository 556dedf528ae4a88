//! Released names that berth itself does not use.

pub mod definition;

use crate::streams::{StreamError, Streams};
use crate::translate::Invalid;
use crate::translate::container::request::CreateRequest;
use crate::translate::container::spec::ContainerOptions;
use crate::translate::filter::Filters;
use crate::translate::network::nic::{EndpointRequest, NicOptions};
use crate::translate::volume::mounts::Mount;
use crate::translate::volume::{VolumeRequest, VolumeSettings};
use berth_model::Host;
use berth_model::stream::StreamRequest;

pub mod in_controllers {
    pub use crate::controllers::can_serve_volumes as is_there;
}

#[doc(hidden)]
impl Streams {
    pub async fn carry_out(&self, host: &Host, request: StreamRequest) -> Result<(), StreamError> {
        self.execute(host, request).await
    }
}

#[doc(hidden)]
impl CreateRequest {
    pub fn wanted(&self) -> Result<ContainerOptions, Invalid> {
        self.options()
    }
}

pub mod in_translate_container_stats {
    pub use crate::translate::container::stats::empty_stats as nothing;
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
