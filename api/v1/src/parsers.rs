//! Fuzz tests of `/v1` requests: path, query, headers and bodies. A body that passes its schema is
//! also deserialized into its type, as a handler does.

use super::page::{seal, unseal};
use super::request::newest_tagged_revision;
use super::route::parameters;
use super::schema::{self, Numbers, ValidationError};
use super::table::{Table, operations};
use actix_web::dev::ResourceDef;
use actix_web::http::Uri;
use actix_web::http::header::{HeaderName, HeaderValue};
use actix_web::test::TestRequest;
use berth_fuzz::Fuzz;
use berth_model::auth::token::JoinToken;
use berth_model::view::{
    self, AvailabilityPatch, CapacityRequest, CertificateRequest, ClusterDrainRequest,
    ClusterRequest, DataJobRequest, DatastoreChange, DockerSettings, DrainRequest, EndpointPatch,
    EndpointPolicyPatch, EndpointRequest, ExtendRequest, FailoverRequest, JoinRequest,
    MigrationOptions, PlacementRequest, ReplicaRequest, RevocationRequest, RuleRequest,
    ShutdownRequest, StopRequest, TokenRequest, VolumeAdoption, VolumeChange, VolumeJobRequest,
    WhatIfOptions,
};
use berth_model::{CellId, Credential, Incarnation, Revision};
use berth_scheduler::Fleet;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

type Reader = fn(&[u8]) -> Result<(), String>;

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<(), String> {
    serde_json::from_slice::<T>(body).map(drop).map_err(|error| error.to_string())
}

/// The body deserializer of each operation, by operation id.
const READERS: [(&str, Reader); 70] = [
    ("startSignIn", read::<view::SignInStartRequest>),
    ("finishSignIn", read::<view::SignInRequest>),
    ("createCallerCertificate", read::<view::CallerCertificateRequest>),
    ("checkJoin", read::<view::JoinCheckRequest>),
    ("setSigning", read::<view::SigningRequest>),
    ("askCapacity", read::<CapacityRequest>),
    ("createCluster", read::<ClusterRequest>),
    ("createContainerVm", read::<view::ContainerVmOptions>),
    ("patchContainerVm", read::<view::ContainerVmPatch>),
    ("renameContainerVm", read::<view::RenameRequest>),
    ("signalContainerVm", read::<view::SignalRequest>),
    ("connectContainerVm", read::<view::NicRequest>),
    ("execContainerVm", read::<view::ExecOptions>),
    ("restartContainerVm", read::<view::StopRequest>),
    ("pullImage", read::<view::PullRequest>),
    ("createVolume", read::<view::NewVolumeRequest>),
    ("createEndpointNetwork", read::<view::NewNetworkRequest>),
    ("stopContainerVm", read::<StopRequest>),
    ("createEndpoint", read::<EndpointRequest>),
    ("putEndpoint", read::<super::endpoints::PutBody>),
    ("patchEndpoint", read::<EndpointPatch>),
    ("patchDockerSettings", read::<DockerSettings>),
    ("putDiskLimits", read::<view::DiskLimitsView>),
    ("patchHost", read::<view::HostChange>),
    ("patchHosts", read::<view::HostChange>),
    ("startRollingMaintenance", read::<view::RollingRequest>),
    ("patchRollingMaintenance", read::<view::RollingPatch>),
    ("stepRollingHost", read::<view::RollingHostRequest>),
    ("putCellBalancing", read::<view::CellBalancingView>),
    ("createPlacements", read::<PlacementRequest>),
    ("patchPlacement", read::<ExtendRequest>),
    ("putPolicy", read::<super::policies::PutBody>),
    ("createRule", read::<RuleRequest>),
    ("putRule", read::<super::rules::PutBody>),
    ("askWhatIf", read::<WhatIfOptions>),
    ("createToken", read::<TokenRequest>),
    ("revokeCertificates", read::<RevocationRequest>),
    ("join", read::<JoinRequest>),
    ("issueCertificate", read::<CertificateRequest>),
    ("issueMonitorCertificate", read::<berth_model::view::MonitorCertificateRequest>),
    ("revokeMonitorCertificates", read::<berth_model::view::MonitorRevocationRequest>),
    ("addReplica", read::<ReplicaRequest>),
    ("replaceReplica", read::<ReplicaRequest>),
    ("patchDatastore", read::<DatastoreChange>),
    ("patchVolume", read::<VolumeChange>),
    ("adoptVolumes", read::<VolumeAdoption>),
    ("putVolumeStore", read::<super::volume_stores::PutBody>),
    ("startDataJobs", read::<DataJobRequest>),
    ("startVolumeJob", read::<VolumeJobRequest>),
    ("putVolumeSchedule", read::<super::volume_schedules::PutBody>),
    ("drainDatastore", read::<DrainRequest>),
    ("putContainerNetwork", read::<super::container_networks::PutBody>),
    ("patchAvailability", read::<AvailabilityPatch>),
    ("shutDownHost", read::<ShutdownRequest>),
    ("migrateContainerVm", read::<MigrationOptions>),
    ("patchEndpointPolicy", read::<EndpointPolicyPatch>),
    ("putFailoverClusters", read::<FailoverRequest>),
    ("putCluster", read::<super::clusters::PutBody>),
    ("applySettings", read::<super::settings::bodies::Settings>),
    ("createService", read::<view::ServiceRequest>),
    ("putService", read::<view::ServiceSettings>),
    ("scaleService", read::<view::ScaleRequest>),
    ("createSecret", read::<view::SecretRequest>),
    ("createConfig", read::<view::SecretRequest>),
    ("drainCluster", read::<ClusterDrainRequest>),
    ("releaseHolds", read::<view::HoldRelease>),
    ("acceptRisk", read::<view::RiskAcceptance>),
    ("previewOperation", read::<view::PreviewRequest>),
    ("restoreReplacedDisks", read::<view::ReplacedDiskSelection>),
    ("deleteReplacedDisks", read::<view::ReplacedDiskSelection>),
];

#[test]
fn arbitrary_bodies_that_pass_schema_validation_deserialize() {
    let table = Table::new().expect("the operation table is consistent");
    let readers = BTreeMap::from(READERS);
    let bodies: Vec<_> =
        table.routes().filter_map(|route| route.body.as_ref().map(|b| (route, b))).collect();
    let examples = bodies.iter().map(|(_, (body, _))| body.example.as_bytes().to_vec());
    // The first byte of each input selects the operation, and the rest is the body.
    let seeds = examples.enumerate().map(|(at, example)| {
        let at = u8::try_from(at).expect("fewer than 256 operations have a body");
        [&[at][..], &example].concat()
    });
    let words =
        ["null", "1e3", "-0", "18446744073709551616", "\"\\ud800\"", "[[[[", "{\"\":", "{}"];
    Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
        let (at, body) = input.split_first().ok_or("no operation")?;
        let (route, (_, node)) = &bodies[usize::from(*at) % bodies.len()];
        let plain = match schema::check(node, body) {
            Ok(Numbers::Plain) => body.to_vec(),
            Ok(Numbers::Fractional) => schema::plain(body).map_err(|error| error.to_string())?,
            Err(ValidationError::Syntax(text)) => return Err(text),
            Err(ValidationError::Schema { at, what }) => return Err(format!("{at}: {what}")),
        };
        let id = route.operation.id;
        let reader = readers.get(id).unwrap_or_else(|| panic!("{id} has no row in READERS"));
        if let Err(error) = reader(&plain) {
            panic!("the schema of {id} accepts a value that its type rejects: {error}");
        }
        Ok(())
    });
    assert_eq!(operations().filter(|operation| operation.body.is_some()).count(), READERS.len());
}

/// Each input is a line with a method and a request target, followed by one header per line.
#[test]
fn arbitrary_paths_queries_and_headers_do_not_panic() {
    let table = Table::new().expect("the operation table is consistent");
    let routes: Vec<_> =
        table.routes().map(|route| (ResourceDef::new(route.operation.path), route)).collect();
    let seeds = [
        "GET /v1/hosts/host-1?fields=name&consistency=stale\nIf-None-Match: W/\"x\", *",
        "GET /v1/container-vms?label=app%3Dweb&label=a&limit=5&state=running",
        "DELETE /v1/container-vms/system%2Fweb-1?force&wait=5\nIdempotency-Key: k",
        "GET /v1/events?kind=host\nAccept: text/event-stream",
    ];
    let words = ["%00", "%ff", "%2F", "%", "&", "=", "+", "wait=", "If-Match: \"x\", ", "\n", "é"];
    let seeds = seeds.map(|seed| seed.as_bytes().to_vec());
    Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
        let text = String::from_utf8_lossy(input);
        let mut lines = text.split('\n');
        let (verb, target) = lines.next().and_then(|line| line.split_once(' ')).ok_or("no verb")?;
        target.parse::<Uri>().map_err(|error| error.to_string())?;
        let mut request = TestRequest::with_uri(target);
        for line in lines {
            let (name, value) = line.split_once(": ").ok_or("no header")?;
            let name = HeaderName::try_from(name).map_err(|error| error.to_string())?;
            let value = HeaderValue::try_from(value).map_err(|error| error.to_string())?;
            request = request.append_header((name, value));
        }
        let mut request = request.to_srv_request();
        let found = routes.iter().find(|(path, route)| {
            route.operation.verb.name() == verb && path.capture_match_info(&mut request)
        });
        let (_, route) = found.ok_or("no such path")?;
        let values = parameters(route, request.request()).map_err(|problem| problem.detail)?;
        // A cell that is not bootstrapped has issued no ETag, so every `If-Match` must fail.
        let tags = values.iter().find(|(name, _)| *name == "If-Match");
        assert!(
            tags.is_none_or(|(_, tags)| newest_tagged_revision(&Fleet::default(), tags).is_err())
        );
        Ok(())
    });
}

/// Fuzzes the opaque strings that clients send back: credentials, join tokens, revisions and page
/// tokens.
#[test]
fn arbitrary_credentials_revisions_and_page_tokens_do_not_panic() {
    let (cell, fleet) = (CellId::from_bytes([1; 16]), Fleet::default());
    let credential = Credential::random(&mut rand::rng());
    let secret = credential.reveal();
    let revision = Revision { cell, incarnation: Incarnation(0), index: 7 }.to_string();
    let join = JoinToken { authority: [3; 32], credential }.reveal();
    let seeds = [secret, join, revision, seal("rule-1", "/v1/rules", &fleet)];
    Fuzz::new(seeds.map(String::into_bytes)).run(|input| -> Result<(), &str> {
        let text = String::from_utf8_lossy(input);
        let accepted = [
            text.parse::<Credential>().is_ok(),
            text.parse::<JoinToken>().is_ok(),
            Revision::parse(&text, cell).is_ok(),
            unseal(&text, "/v1/rules", &fleet).is_ok(),
        ];
        if accepted.contains(&true) { Ok(()) } else { Err("nobody gave it out") }
    });
}
