//! The bodies of `POST /v1/settings/apply` and of the `PUT` operations.
//!
//! Their schemas are composed from the schemas of the views, so each bound is defined once. Schema
//! validation rejects unknown fields. Serde cannot, because these types flatten their parts.

use berth_model::view::{
    AvailabilityPatch, CellBalancingView, ContainerNetworkRequest, DiskLimitsView, DockerSettings,
    EndpointPolicyPatch, EndpointSettings, FailoverRequest, PolicyOptions, PolicyRequest, RulePut,
    RuleRequest, ServiceSettings, VolumeScheduleRequest, VolumeStoreRequest, bounds,
};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::marker::PhantomData;

/// Maximum number of objects of one kind in one request.
const OBJECTS_MAX: u32 = 16_384;

/// Objects with their settings. Omitted fields take their default, except a cluster's
/// `policy.cpu_model` and `availability.armed`, which are unchanged. A disarmed cluster stays disarmed.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub clusters: Vec<Named<ClusterBody>>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub endpoints: Vec<Named<EndpointBody>>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub volume_stores: Vec<Owned<StoreBody>>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub volume_schedules: Vec<Owned<VolumeScheduleRequest>>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub container_networks: Vec<Owned<ContainerNetworkRequest>>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub rules: Vec<RuleRequest>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub hosts: Vec<Named<HostBody>>,
    #[serde(default)]
    #[schemars(length(max = OBJECTS_MAX))]
    pub services: Vec<Owned<ServiceSettings>>,
    #[serde(default)]
    #[schemars(length(max = 1))]
    pub sign_ins: Vec<Named<super::sign_in::SignInBody>>,
}

/// The labels that operators set on a host.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HostSettings", extend("additionalProperties" = false))]
pub struct HostBody {
    #[serde(default)]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
}

/// An object of the cell.
#[derive(Serialize, Deserialize)]
pub struct Named<T> {
    pub name: String,
    #[serde(flatten)]
    pub body: T,
}

/// An object of an endpoint.
#[derive(Serialize, Deserialize)]
pub struct Owned<T> {
    pub name: String,
    pub endpoint: String,
    #[serde(flatten)]
    pub body: T,
}

/// The body `T` of a `PUT`, which may also have the read-only members of the view `V`.
#[derive(Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
pub struct Put<T, V> {
    #[serde(flatten)]
    pub body: T,
    #[serde(skip)]
    view: PhantomData<V>,
}

/// A placement policy whose CPU model may have flags, as in a scheduler's configuration.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Policy(pub PolicyOptions);

/// A placement policy, either as top-level members or in `policy`, where `GET` shows it.
#[derive(Deserialize)]
pub struct PolicyBody {
    #[serde(flatten)]
    pub members: Policy,
    pub policy: Option<Policy>,
}

#[derive(Serialize, Deserialize)]
pub struct ClusterBody {
    #[serde(default)]
    pub policy: Policy,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub availability: Option<AvailabilityPatch>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_clusters: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cell_balancing: Option<CellBalancingView>,
}

#[derive(Serialize, Deserialize)]
pub struct EndpointBody {
    #[serde(flatten)]
    pub settings: EndpointSettings,
    #[serde(flatten)]
    pub docker: DockerSettings,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_limits: Option<DiskLimitsView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_store: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<EndpointPolicyPatch>,
}

/// A volume store whose capacity may be zero, as `GET` shows it for NFS.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoreBody(pub VolumeStoreRequest);

#[derive(Deserialize)]
pub struct RuleBody {
    #[serde(flatten)]
    pub definition: RulePut,
    pub endpoint: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
}

/// Implements `JsonSchema` with a function that returns the schema as JSON.
macro_rules! schema {
    ([$($parameter:ident),*] $type:ty, $name:expr, $function:expr) => {
        impl<$($parameter: JsonSchema),*> JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                $name.into()
            }

            fn schema_id() -> Cow<'static, str> {
                std::any::type_name::<Self>().into()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                Schema::try_from($function(generator)).unwrap_or_default()
            }
        }
    };
}

schema!([T] Named<T>, format!("Declared{}", T::schema_name()), named::<T>);
schema!([T] Owned<T>, format!("Declared{}", T::schema_name()), owned::<T>);
schema!([T, V] Put<T, V>, T::schema_name().into_owned(), put::<T, V>);
schema!([] Policy, "PolicySettings", policy);
schema!([] PolicyBody, "PolicyPut", policy_body);
schema!([] ClusterBody, "ClusterSettings", cluster);
schema!([] EndpointBody, "EndpointSettings", endpoint);
schema!([] StoreBody, "VolumeStoreRequest", store);
schema!([] RuleBody, "RulePut", rule);

fn inline<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    T::json_schema(generator).to_value()
}

fn name(description: &str) -> Value {
    json!({
        "description": description,
        "type": "string",
        "pattern": bounds::NAME,
        "minLength": 1,
        "maxLength": bounds::NAME_MAX,
    })
}

fn require(schema: &mut Value, member: &str, property: Value) {
    schema["properties"][member] = property;
    let mut required = schema["required"].as_array().cloned().unwrap_or_default();
    required.push(member.into());
    schema["required"] = required.into();
}

fn remove(schema: &mut Value, member: &str) {
    if let Some(properties) = schema["properties"].as_object_mut() {
        properties.remove(member);
    }
}

fn named<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let mut schema = inline::<T>(generator);
    schema["description"] = "An object with all its settings.".into();
    require(&mut schema, "name", name("Name of the object."));
    schema
}

fn owned<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let mut schema = named::<T>(generator);
    require(&mut schema, "endpoint", name("Name of the owning endpoint."));
    schema
}

/// The read-only members do not have the keyword `readOnly`, because tools take it to mean that a
/// request with such a member is invalid.
fn put<T: JsonSchema, V: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let (mut schema, view) = (inline::<T>(generator), inline::<V>(generator));
    for (member, _) in view["properties"].as_object().into_iter().flatten() {
        if schema["properties"].get(member).is_none() {
            schema["properties"][member] =
                json!({"description": "Read-only. Ignored, so that a `GET` response is accepted."});
        }
    }
    schema
}

fn policy(generator: &mut SchemaGenerator) -> Value {
    let mut schema = inline::<PolicyRequest>(generator);
    let model = &mut schema["properties"]["cpu_model"];
    model["pattern"] = "^[A-Za-z0-9][A-Za-z0-9_.-]*(,[+-][A-Za-z0-9_.-]+)*$".into();
    model["maxLength"] = json!(512);
    let mut level = name(
        "Tolerate the loss of any one fault domain at this level, such as `rack`. If absent, a `PUT` \
         keeps the level while `admission` stays `host-failures` with a count of 1.",
    );
    level["type"] = json!(["string", "null"]);
    schema["properties"]["failure_domain"] = level;
    schema
}

fn policy_body(generator: &mut SchemaGenerator) -> Value {
    let mut schema = policy(generator);
    schema["description"] =
        "A complete policy, as top-level members or in `policy`. Omitted fields take their default."
            .into();
    schema["properties"]["policy"] = generator.subschema_for::<Policy>().to_value();
    schema
}

fn cluster(generator: &mut SchemaGenerator) -> Value {
    let failover = inline::<FailoverRequest>(generator)["properties"]["clusters"].clone();
    let policy = generator.subschema_for::<Policy>().to_value();
    let availability = generator.subschema_for::<AvailabilityPatch>().to_value();
    json!({
        "description": "A cluster's settings. Omitted fields take their default, except \
            `policy.cpu_model`, `cell_balancing`, `availability` and `availability.armed`, which are \
            unchanged.",
        "type": "object",
        "additionalProperties": false,
        "properties": {
            "policy": policy,
            "availability": availability,
            "failover_clusters": failover,
            "cell_balancing": generator.subschema_for::<CellBalancingView>().to_value(),
        },
    })
}

fn endpoint(generator: &mut SchemaGenerator) -> Value {
    let mut schema = inline::<EndpointSettings>(generator);
    schema["description"] = "An endpoint's settings. Omitted defaults and quotas are reset, and \
        other omitted settings are unchanged. `policy` replaces the policy and `image_store`."
        .into();
    let docker = inline::<DockerSettings>(generator);
    for (member, property) in docker["properties"].as_object().into_iter().flatten() {
        schema["properties"][member] = property.clone();
    }
    let mut policy = inline::<EndpointPolicyPatch>(generator);
    policy["description"] = "The limits beyond the quota. An omitted field means no limit.".into();
    remove(&mut policy, "image_store");
    schema["properties"]["policy"] = policy;
    schema["properties"]["disk_limits"] = inline::<DiskLimitsView>(generator);
    schema["properties"]["image_store"] = name("Name or id of the datastore for new images.");
    schema
}

fn store(generator: &mut SchemaGenerator) -> Value {
    let mut schema = inline::<VolumeStoreRequest>(generator);
    let capacity = &mut schema["properties"]["capacity_bytes"];
    capacity["minimum"] = json!(0);
    capacity["description"] =
        "Default volume size: at least 16 MiB, and 1 GiB if absent. Zero or absent on NFS.".into();
    schema
}

fn rule(generator: &mut SchemaGenerator) -> Value {
    let mut schema = inline::<RuleRequest>(generator);
    schema["description"] = "A rule. `endpoint` applies if the path has only a name. `labels` \
        cannot change after the rule is created."
        .into();
    remove(&mut schema, "name");
    schema["required"] = json!(["rule"]);
    schema
}
