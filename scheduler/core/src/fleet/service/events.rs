//! The Docker events of services.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::service::Service;
use berth_model::{DockerAction, DockerEventBody, DockerEventSubject};
use std::collections::BTreeMap;

impl Fleet {
    /// Call this before a changed service is stored, so that the event can show the old values.
    pub(super) fn emit_service_event(
        &mut self,
        at: ApplyContext,
        service: &Service,
        action: DockerAction,
    ) {
        if !self.has_safeguards() {
            return;
        }
        let mut attributes = BTreeMap::from([("name".to_owned(), service.name().to_owned())]);
        let before = self.service(service.id).into_iter().flat_map(reported);
        for ((name, old), (_, new)) in before.zip(reported(service)) {
            if let Some(new) = new.filter(|it| Some(it) != old.as_ref()) {
                attributes.insert(format!("{name}.new"), new);
                attributes.extend(old.map(|it| (format!("{name}.old"), it)));
            }
        }
        let subject = DockerEventSubject::Service { id: service.id, attributes };
        self.emit_docker_event(
            at,
            service.meta.endpoint,
            DockerEventBody { subject, deed: action },
        );
    }
}

fn reported(service: &Service) -> [(&'static str, Option<String>); 3] {
    [
        ("image", Some(service.spec.template.image_reference.clone())),
        ("replicas", Some(service.spec.replicas.to_string())),
        ("updatestate", service.state().map(|it| it.name().to_owned())),
    ]
}
