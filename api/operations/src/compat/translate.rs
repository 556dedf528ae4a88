//! The released paths of [`berth_docker_notation`]. Three functions return an `OperationError` here.

pub use crate::{cluster, cluster_reason};
pub use berth_docker_notation::*;

pub mod service {
    pub use berth_docker_notation::service::*;

    pub mod placeholders {
        use berth_docker_notation::service::placeholders as current;
        pub use current::TaskNames;

        pub fn expand(
            request: &mut serde_json::Value,
            names: TaskNames<'_>,
        ) -> Result<bool, crate::OperationError> {
            Ok(current::expand(request, names)?)
        }
    }

    pub mod swarm {
        use berth_docker_notation::service::swarm as current;
        pub use current::show;

        pub struct InitRequest {
            pub document: String,
            pub is_forced: bool,
        }

        impl From<InitRequest> for current::InitRequest {
            fn from(InitRequest { document, is_forced }: InitRequest) -> Self {
                Self { document, is_forced }
            }
        }

        impl InitRequest {
            pub fn read(body: serde_json::Value) -> Result<Self, crate::OperationError> {
                let current::InitRequest { document, is_forced } =
                    current::InitRequest::read(body)?;
                Ok(Self { document, is_forced })
            }
        }
    }

    pub mod request {
        use berth_docker_notation::service::request::ServiceRequest as Current;
        pub use berth_docker_notation::service::request::*;
        use serde_json::Value;

        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(from = "Current", into = "Current")]
        pub struct ServiceRequest {
            pub name: String,
            pub labels: std::collections::BTreeMap<String, String>,
            pub task_template: TaskTemplate,
            pub mode: Mode,
            pub update_config: Option<UpdateConfig>,
            pub rollback_config: Option<UpdateConfig>,
            pub networks: Vec<NetworkAttachment>,
            pub endpoint_spec: Option<EndpointSpec>,
        }

        impl ServiceRequest {
            pub fn read(spec: Value) -> Result<Self, crate::OperationError> {
                Ok(Current::read(spec)?.into())
            }

            pub fn stored(document: &str) -> Self {
                Current::stored(document).into()
            }

            pub fn document(&self) -> Value {
                Current::from(self.clone()).document()
            }

            pub fn insert_defaults(&mut self) {
                let mut current = Current::from(std::mem::take(self));
                current.insert_defaults();
                *self = current.into();
            }
        }

        impl From<Current> for ServiceRequest {
            fn from(it: Current) -> Self {
                Self {
                    name: it.name,
                    labels: it.labels,
                    task_template: it.task_template,
                    mode: it.mode,
                    update_config: it.update_config,
                    rollback_config: it.rollback_config,
                    networks: it.networks,
                    endpoint_spec: it.endpoint_spec,
                }
            }
        }

        impl From<ServiceRequest> for Current {
            fn from(it: ServiceRequest) -> Self {
                Self {
                    name: it.name,
                    labels: it.labels,
                    task_template: it.task_template,
                    mode: it.mode,
                    update_config: it.update_config,
                    rollback_config: it.rollback_config,
                    networks: it.networks,
                    endpoint_spec: it.endpoint_spec,
                }
            }
        }
    }
}
