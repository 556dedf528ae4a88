//! An endpoint's volume stores: where new volumes are created, selected by a label.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{CHANGE, LIST, Parameter, READ, fields};
use super::request::{WriteRequest, condition, read_response, reading, write_response};
use super::revision::revision;
use super::settings::bodies::{Put, StoreBody};
use super::{lookup, nfs, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::{CommandBody, Condition};
use berth_model::view::{ListView, VolumeStoreRequest, VolumeStoreView, bounds};
use berth_model::volume::StorePlace;
use berth_model::{Access, Bytes, Endpoint, EndpointId, FeatureLevel, Subject, VolumeStore};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

const ENDPOINT: Parameter =
    Parameter::path("endpoint", bounds::NAME, "Name or id of an endpoint.", "default");
const LABEL: Parameter = Parameter::path(
    "label",
    bounds::NAME,
    "Label that clients use to select the store.",
    "default",
);
const SPARE: Parameter =
    Parameter::path("label", bounds::NAME, "Label that clients use to select the store.", "spare");

/// Default volume size if neither the client nor the store specifies a size.
const CAPACITY_DEFAULT: Bytes = Bytes::gib(1);

pub type PutBody = Put<StoreBody, VolumeStoreView>;

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The store.",
    content: &[Content::Json(schema_of::<VolumeStoreView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/volume-stores",
        id: "listVolumeStores",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volume-stores",
        summary: "List an endpoint's volume stores. They have no labels.",
        parameters: &[&[ENDPOINT], LIST, &[fields(schema_of::<VolumeStoreView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of stores.",
            content: &[Content::Json(schema_of::<ListView<VolumeStoreView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/volume-stores/{label}",
        id: "getVolumeStore",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volume-stores",
        summary: "Get a volume store.",
        parameters: &[&[ENDPOINT, LABEL, fields(schema_of::<VolumeStoreView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/endpoints/{endpoint}/volume-stores/{label}",
        id: "putVolumeStore",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "volume-stores",
        summary: "Set where an endpoint's new volumes are created. Existing volumes do not move.",
        parameters: &[&[ENDPOINT, LABEL], CHANGE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"datastore": "shared", "capacity_bytes": 1073741824}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/endpoints/{endpoint}/volume-stores/{label}",
        id: "deleteVolumeStore",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "volume-stores",
        summary: "Remove a volume store. Its volumes are kept.",
        parameters: &[&[ENDPOINT, SPARE], CHANGE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(delete),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let unlabelled = BTreeMap::new();
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.volume_stores(endpoint.id),
        |(label, _)| (*label).to_owned(),
        |_| &unlabelled,
        |(label, store)| show::volume_store(fleet, endpoint.id, label, store),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let label = call.path("label");
    let store = lookup::volume_store(fleet, endpoint, label)?;
    let etag = revision(fleet, fleet.index());
    let view = show::volume_store(fleet, endpoint.id, label, store);
    Ok(read_response(&call, &reading, &etag.0, &view))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body = call.body::<PutBody>()?.body;
    let reading = reading(&call).await?;
    let endpoint = lookup::endpoint(&reading.fleet, call.path("endpoint"))?;
    let label = call.path("label");
    let set = set(&reading.fleet, endpoint, label, body)?;
    let condition = store_condition(&call, &reading.fleet, endpoint)?;
    write.submit_if(&call.api, EndpointId::SYSTEM, "set volume store", condition, set).await?;
    let fleet = newest(&call.api);
    let store = fleet.volume_store(endpoint.id, label).ok_or_else(|| gone("store"))?;
    let etag = revision(&fleet, fleet.index());
    let view = show::volume_store(&fleet, endpoint.id, label, store);
    Ok(write_response(StatusCode::OK, &etag.0, &view))
}

/// `If-Match` fails after any change of the endpoint or its stores.
fn store_condition(
    call: &Call,
    fleet: &Fleet,
    endpoint: &Endpoint,
) -> Result<Option<Condition>, Problem> {
    let found = condition(call, fleet, Subject::Endpoint(endpoint.id), endpoint.meta.modified)?;
    if found.is_some() && fleet.feature_level() < FeatureLevel::SAFEGUARDS {
        let detail = "If-Match needs all schedulers to run this release; finish the upgrade";
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    Ok(found)
}

/// Builds the command that sets a volume store.
pub fn set(
    fleet: &Fleet,
    endpoint: &Endpoint,
    label: &str,
    StoreBody(mut request): StoreBody,
) -> Result<CommandBody, Problem> {
    if request.nfs.is_some() {
        request.capacity_bytes.take_if(|bytes| *bytes == 0);
    } else if request.capacity_bytes.is_some_and(|bytes| bytes < bounds::DISK_MIN) {
        let detail = format!("must be at least {}", bounds::DISK_MIN);
        return Err(Problem::contradiction("capacity_bytes", detail));
    }
    let store = Some(Box::new(store(fleet, endpoint, request)?));
    Ok(CommandBody::SetVolumeStore { endpoint: endpoint.id, label: label.to_owned(), store })
}

fn store(
    fleet: &Fleet,
    endpoint: &Endpoint,
    request: VolumeStoreRequest,
) -> Result<VolumeStore, Problem> {
    let VolumeStoreRequest { datastore, class, nfs: export, folder, capacity_bytes, quota_bytes } =
        request;
    let invalid = |field: &str, reason: &str| {
        Problem::new(ProblemKind::Contradiction, format!("{field}: {reason}")).at(field)
    };
    if let Some(export) = export {
        let disk_only_fields = [
            ("folder", folder.is_some()),
            ("capacity_bytes", capacity_bytes.is_some()),
            ("quota_bytes", quota_bytes.is_some()),
        ];
        if let Some((field, _)) = disk_only_fields.into_iter().find(|(_, is_set)| *is_set) {
            return Err(invalid(field, "does not apply to an NFS store; omit it"));
        }
        let export = nfs::parse(&export).map_err(|reason| invalid("nfs", &reason))?;
        let place = StorePlace::Nfs(export);
        return Ok(VolumeStore { place, capacity: Bytes::ZERO, quota: None });
    }
    let folder = folder.unwrap_or_else(|| endpoint.name.clone());
    let place = match (datastore, class) {
        (Some(name), _) => {
            let found = lookup::datastore(fleet, &name).map_err(|it| it.at("datastore"))?;
            StorePlace::Datastore { datastore: found.id, folder }
        }
        (None, Some(class)) => {
            if class == StorePlace::ANY_CLASS {
                fleet.check_level(FeatureLevel::TENANTS)?;
            }
            StorePlace::Class { class, folder }
        }
        (None, None) => {
            return Err(invalid("datastore", "specify one of datastore, class and nfs"));
        }
    };
    let capacity = capacity_bytes.map_or(CAPACITY_DEFAULT, Bytes);
    Ok(VolumeStore { place, capacity, quota: quota_bytes.map(Bytes) })
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let endpoint = lookup::endpoint(&reading.fleet, call.path("endpoint"))?;
    let label = call.path("label");
    let found = lookup::volume_store(&reading.fleet, endpoint, label);
    if write.unless_already_removed(&reading.fleet, "remove volume store", found)?.is_none() {
        return Ok(HttpResponse::NoContent().finish());
    }
    let label = label.to_owned();
    let remove = CommandBody::SetVolumeStore { endpoint: endpoint.id, label, store: None };
    let condition = store_condition(&call, &reading.fleet, endpoint)?;
    write
        .submit_if(&call.api, EndpointId::SYSTEM, "remove volume store", condition, remove)
        .await?;
    Ok(HttpResponse::NoContent().finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Meta, Quota, Timestamp};

    fn read(request: VolumeStoreRequest) -> Result<VolumeStore, Problem> {
        let meta = Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: 1,
            created_at: Timestamp(1),
            labels: BTreeMap::new(),
        };
        let endpoint = Endpoint {
            id: EndpointId::from_bytes([1; 16]),
            name: "team".to_owned(),
            extension: berth_model::Extension::EMPTY,
            image_store: None,
            policy: Default::default(),
            deleting: false,
            defaults: Default::default(),
            quota: Quota::default(),
            meta,
        };
        store(&Fleet::default(), &endpoint, request)
    }

    #[test]
    fn store_defaults_to_endpoint_folder_and_one_gibibyte() {
        let class = Some("ssd".to_owned());
        let quota_bytes = Some(1 << 40);
        let request = VolumeStoreRequest { class, quota_bytes, ..VolumeStoreRequest::default() };
        let store = read(request).unwrap();
        let place = StorePlace::Class { class: "ssd".to_owned(), folder: "team".to_owned() };
        let quota = quota_bytes.map(Bytes);
        assert_eq!(store, VolumeStore { place, capacity: Bytes::gib(1), quota });
    }

    #[test]
    fn invalid_nfs_store_fields_are_refused_with_field_path() {
        let nfs = || VolumeStoreRequest {
            nfs: Some("nfs://192.0.2.5/srv?gid=7".to_owned()),
            ..VolumeStoreRequest::default()
        };
        assert!(read(nfs()).is_ok());
        let folder = VolumeStoreRequest { folder: Some("team".to_owned()), ..nfs() };
        let capacity = VolumeStoreRequest { capacity_bytes: Some(1 << 30), ..nfs() };
        let quota = VolumeStoreRequest { quota_bytes: Some(1 << 30), ..nfs() };
        let vers = VolumeStoreRequest { nfs: Some("nfs://192.0.2.5/?vers=3".to_owned()), ..nfs() };
        for (request, at) in [
            (folder, "folder"),
            (capacity, "capacity_bytes"),
            (quota, "quota_bytes"),
            (vers, "nfs"),
        ] {
            let problem = read(request).unwrap_err();
            assert_eq!(
                (problem.kind, problem.at.as_deref()),
                (ProblemKind::Contradiction, Some(at))
            );
        }
    }
}
