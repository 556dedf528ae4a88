//! Docker's notation for services, tasks, nodes and swarms.
//!
//! ```text
//!  ServiceSpec JSON ─► request ─┬─► container, networks, secrets, placement ─► Template
//!                               └─► policy, ports ───────────────────────────► ServiceSpec
//! ```
//!
//! `show`, [`task`], [`node`] and [`swarm`] render the responses. [`stored`] converts between a
//! stored spec and its typed definition.
//!
//! Guarantees: a template's ID depends neither on defaults that a client spells out, nor on the
//! order of lists whose order has no meaning. A resent spec therefore restarts no task.

mod container;
mod networks;
pub mod node;
pub mod placeholders;
mod placement;
mod policy;
mod ports;
pub mod request;
mod secrets;
mod show;
pub mod stored;
pub mod swarm;
pub mod task;
#[cfg(test)]
pub mod tests;

pub use policy::{DRAIN_LABEL, MIN_READY_LABEL};
pub use show::{FILTERS, passes, show, show_status};

use super::Invalid;
use super::image::reference::{self, Reference};
use super::network::Listed;
use berth_model::secret::Secret;
use berth_model::service::{DEADLINE_LABEL, ServiceSpec, Template};
use berth_model::{Bytes, Host, ImageId};
use request::ServiceRequest;
use serde_json::{Value, json};
use std::sync::Arc;

/// The objects of an endpoint that a spec can name.
#[derive(Default)]
pub struct EndpointObjects<'a> {
    pub networks: Vec<Listed<'a>>,
    /// The secrets and the configs.
    pub secrets: Vec<&'a Secret>,
    /// The hosts that the endpoint may use.
    pub hosts: Vec<&'a Host>,
}

/// A translated spec whose image is not resolved yet.
#[derive(Debug)]
pub struct Draft {
    /// The template lacks its ID and its image. Replace it with [`Self::template`].
    pub spec: ServiceSpec,
    pub warnings: Vec<String>,
    /// The body of a task's create request, without `Image`.
    container: Value,
    /// Everything that the tasks depend on, except the image's ID, in a canonical form.
    description: String,
}

impl Draft {
    pub fn new(
        request: impl Into<ServiceRequest>,
        objects: &EndpointObjects<'_>,
    ) -> Result<Draft, Invalid> {
        let mut request = request.into();
        check_name(&request.name)?;
        let mut warnings = Vec::new();
        let ports = ports::read(request.endpoint_spec.as_ref(), &mut warnings)?;
        let task = &mut request.task_template;
        let image = canonical_image(&task.container_spec.image)?;
        let secrets = secrets::resolve(&mut task.container_spec, &objects.secrets)?;
        let mut container = container::create_body(task, &mut warnings)?;
        placeholders::prepare(&mut container, &request.labels)?;
        let attached = networks::resolve(&mut task.networks, &objects.networks)?;
        let networks =
            networks::attach(attached, !ports.is_empty(), &mut container, &mut warnings)?;
        let wanted = task.placement.clone().unwrap_or_default();
        let placement = placement::read(&wanted, &objects.hosts, &mut warnings)?;
        let restart = policy::restart(task.restart_policy.as_ref())?;
        // A change of this form restarts the tasks of every service that is deployed again.
        let description = json!({
            "constraints": placement::canonical_constraints(&wanted),
            "container": container,
            "force": task.force_update,
            "image": image,
            "max": placement.max_per_host,
            "networks": networks,
            "restart": restart,
            "secrets": secrets,
            "spread": placement.spread,
        });
        let template = Template {
            id: 0,
            image: ImageId::from_bytes([0; 32]),
            image_reference: task.container_spec.image.clone(),
            request: container.to_string(),
            networks,
            secrets,
            placement,
            restart,
        };
        if !request.networks.is_empty() {
            request.networks.clone_from(&request.task_template.networks);
        }
        policy::warn_of_labels(&request.labels, &mut warnings);
        let spec = ServiceSpec {
            name: request.name.clone(),
            labels: request.labels.clone(),
            replicas: policy::replicas(&request.mode)?,
            min_ready: policy::min_ready(&request.labels)?,
            drain_ms: policy::drain_ms(&request.labels)?,
            template: Arc::new(template),
            update: policy::update("UpdateConfig", request.update_config.as_ref())?,
            rollback: policy::update("RollbackConfig", request.rollback_config.as_ref())?,
            ports,
            has_virtual_ip: ports::has_virtual_ip(request.endpoint_spec.as_ref())?,
            document: request.document().to_string(),
        };
        if spec.deadline_ms().is_none() {
            return Err(Invalid::bad(format!(
                "invalid {DEADLINE_LABEL}; write a number with the unit s, m or h, or 0 for no deadline"
            )));
        }
        Ok(Draft { spec, warnings, container, description: description.to_string() })
    }

    /// Returns the ID that the template has with this image.
    pub fn template_id(&self, image: ImageId) -> u64 {
        Template::id_of(format!("{image} {}", self.description).as_bytes())
    }

    /// Returns the complete template. `default_memory` is the size of a VM without a memory limit,
    /// which a larger reservation raises.
    pub fn template(&self, image: ImageId, default_memory: Bytes) -> Template {
        let mut container = self.container.clone();
        container["Image"] = json!(format!("sha256:{image}"));
        let host = &self.container["HostConfig"];
        let reserved = host["MemoryReservation"].as_u64().unwrap_or(0);
        if host["Memory"].is_null() && reserved > default_memory.0 {
            container["HostConfig"]["Memory"] = json!(reserved);
        }
        let (id, request) = (self.template_id(image), container.to_string());
        Template { id, image, request, ..Template::clone(&self.spec.template) }
    }
}

fn check_name(name: &str) -> Result<(), Invalid> {
    let is_letter_or_digit = |c: char| c.is_ascii_alphanumeric();
    let is_valid = name.len() <= ServiceSpec::NAME_MAX
        && name.starts_with(is_letter_or_digit)
        && name.ends_with(is_letter_or_digit)
        && name.chars().all(|c| is_letter_or_digit(c) || matches!(c, '-' | '_'));
    if is_valid {
        return Ok(());
    }
    Err(Invalid::bad(format!(
        "invalid service name {name:?}: it must be valid as a DNS name component; use up to {} \
         letters, digits, `-` and `_`, with a letter or digit at both ends",
        ServiceSpec::NAME_MAX
    )))
}

/// Returns one spelling for all equivalent references. Clients add `:latest` in some commands only.
fn canonical_image(image: &str) -> Result<String, Invalid> {
    if image.is_empty() {
        return Err(Invalid::bad("ContainerSpec: image reference must be provided"));
    }
    let (Reference::Tag(text) | Reference::Digest(text) | Reference::Id(text)) =
        reference::parse(image)?;
    Ok(text)
}
