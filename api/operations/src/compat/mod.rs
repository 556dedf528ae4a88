//! Released names that berth itself does not use.

pub mod definition;
pub mod translate;

use crate::streams::{StreamError, Streams};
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
