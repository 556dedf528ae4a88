//! Released names that berth itself does not use.

use crate::{Client, ClientError};
use berth_model::Credential;

#[doc(hidden)]
impl Client {
    pub fn showing(self, token: &Credential) -> Result<Self, ClientError> {
        self.with_token(token)
    }
}

#[doc(hidden)]
impl ClientError {
    pub fn is_of_the_server(&self) -> bool {
        self.is_server_unavailable()
    }
}
