//! Released names that berth itself does not use.

use crate::Loader;
use crate::build_locks::BuildGuard;
use crate::registry::{RegistryError, RegistryOptions, RegistrySession};
use berth_model::image::registry::{RegistryErrorKind, Repository};
use berth_model::{DatastoreId, ImageId};

#[doc(hidden)]
impl Loader {
    pub async fn turn_to_bring(&self, datastore: DatastoreId, image: ImageId) -> BuildGuard {
        self.lock_for_copy(datastore, image).await
    }
}

#[doc(hidden)]
impl RegistryError {
    pub fn told(&self, repository: &Repository, name: &str) -> (RegistryErrorKind, String) {
        self.for_client(repository, name)
    }

    pub fn passes(&self) -> bool {
        self.is_transient()
    }
}

#[doc(hidden)]
impl RegistryOptions {
    pub fn wrong(&self) -> Option<(&'static str, &str, &'static str)> {
        self.first_invalid()
    }
}

#[doc(hidden)]
impl RegistrySession {
    pub async fn enter(&self) -> Result<(), RegistryError> {
        self.check_access().await
    }
}
