//! Fuzz tests for the bodies of requests in Docker's notation.

use crate::container::request::CreateRequest;
use crate::container::spec::ContainerOptions;
use crate::container::spec::tests::image;
use crate::container::tests::{running, vm};
use crate::container::{exec, update};
use crate::fields;
use crate::image::image_config::{self, ImageMetadata};
use crate::service::swarm::InitRequest;
use crate::service::tests::{STACK_SERVICE, translate};
use crate::volume::{VolumeRequest, mounts};
use berth_fuzz::Fuzz;
use berth_model::image::ImageConfig;
use berth_model::{Bytes, ContainerId, ImageId, Timestamp};
use serde_json::{Value, json};

const CREATE: &str = r#"{"Image": "busybox", "Cmd": ["sh", "-c", "true"], "Env": ["A=b"],
    "Labels": {"app": "web"}, "Tty": false, "StopSignal": "SIGTERM", "ExposedPorts": {"80/tcp": {}},
    "HostConfig": {"Memory": 67108864, "NanoCpus": 500000000, "AutoRemove": true,
    "RestartPolicy": {"Name": "no"}, "ExtraHosts": ["db:10.0.0.1"], "Binds": ["data:/a:ro"],
    "VolumesFrom": ["db:ro"], "Mounts": [{"Type": "volume", "Source": "logs", "Target": "/b",
    "VolumeOptions": {"DriverConfig": {"Options": {"Capacity": "10GB"}}}}]}}"#;

#[test]
fn arbitrary_container_create_bodies_do_not_panic() {
    let words = ["null", "-1", "1e999", "\"\\u0000\"", "[[[[", "{\"\":", "9223372036854775807"];
    Fuzz::new([CREATE.as_bytes().to_vec()]).with_words(&words).run(|input| {
        let body = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        let checked = fields::check_container_create(body).map_err(|error| error.to_string())?;
        let request = CreateRequest::read(checked).map_err(|error| error.to_string())?;
        mounts::read(&request).map_err(|error| error.to_string())?;
        request.options().map_err(|error| error.to_string())
    });
}

#[test]
fn arbitrary_volume_create_bodies_do_not_panic() {
    let body = r#"{"Name": "data", "Driver": "local", "Labels": {"app": "web"},
        "DriverOpts": {"VolumeStore": "fast", "Capacity": "10GB"}}"#;
    let words = ["null", "-1", "16TB", "\"\"", "[[[[", "{\"\":", "99999999999999999999M"];
    Fuzz::new([body.as_bytes().to_vec()]).with_words(&words).run(|input| {
        let body = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        let checked = fields::check_volume_create(body).map_err(|error| error.to_string())?;
        VolumeRequest::read(checked)
            .and_then(VolumeRequest::validate)
            .map_err(|error| error.to_string())
    });
}

#[test]
fn arbitrary_exec_create_bodies_do_not_panic() {
    let body = r#"{"Cmd": ["sh"], "Env": ["A=b"], "Tty": true, "ConsoleSize": [24, 80],
        "AttachStdout": true, "User": "app", "WorkingDir": "/"}"#;
    let words = ["null", "-1", "65536", "[[[[", "{\"\":"];
    Fuzz::new([body.as_bytes().to_vec()]).with_words(&words).run(|input| {
        let body = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        let checked = fields::check_exec_create(body).map_err(|error| error.to_string())?;
        exec::read::<exec::ExecCreate>(checked).map_err(|error| error.to_string())
    });
}

#[test]
fn arbitrary_container_update_bodies_do_not_panic() {
    let body = r#"{"Memory": 67108864, "MemorySwap": 67108864, "MemoryReservation": 0,
        "NanoCpus": 500000000, "CpusetCpus": "0", "CpuShares": 512, "PidsLimit": -1,
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}}"#;
    let words = ["null", "-1", "0-4294967295", "1e999", "9223372036854775807", "[[[[", "{\"\":"];
    let vm = vm(running(), ContainerOptions::default());
    Fuzz::new([body.as_bytes().to_vec()]).with_words(&words).run(|input| {
        let body = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        let checked = fields::check_container_update(body).map_err(|error| error.to_string())?;
        update::read(checked, &vm).map_err(|error| error.to_string())
    });
}

#[test]
fn arbitrary_service_specs_do_not_panic() {
    let words = ["null", "-1", "1e999", "9223372036854775807", "[]", "{}", "==", "{{", "\u{130}"];
    Fuzz::new([STACK_SERVICE.as_bytes().to_vec()]).with_words(&words).run(|input| {
        let spec: Value = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        translate(spec).map(|draft| draft.template(ImageId::from_bytes([7; 32]), Bytes(1)))
    });
}

#[test]
fn arbitrary_swarm_init_bodies_do_not_panic() {
    let body = r#"{"ListenAddr": "0.0.0.0:2377", "SubnetSize": 24, "Availability": "",
        "Spec": {"Labels": {"a": "b"}, "Raft": {"ElectionTick": 0}, "CAConfig": {}}}"#;
    Fuzz::new([body.as_bytes().to_vec()]).with_words(&["null", "true", "[]"]).run(|input| {
        let body = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        InitRequest::read(body).map_err(|error| error.to_string())
    });
}

/// The first line of the fuzz input is a `changes` query value, and the remaining lines are the
/// body.
#[test]
fn arbitrary_commit_requests_do_not_panic() {
    let body = r#"{"Cmd": ["sh"], "Env": ["A=b"], "Labels": {"app": "web"}, "User": "app",
        "ExposedPorts": {"80/tcp": {}}, "Volumes": {"/data": {}}, "WorkingDir": "/"}"#;
    let changes = [
        "ENV A=\"b c\" D=e",
        "EXPOSE 80 53/udp",
        "VOLUME [\"/data\"]",
        "WORKDIR etc",
        "HEALTHCHECK CMD true",
        "LABEL a=b",
    ];
    let words = ["null", "-1", "\\", "'", "\"", "[[[[", "{\"\":", "CMD ", "ENTRYPOINT "];
    let (image, id) = (image(ImageConfig::default()), ContainerId::from_bytes([7; 32]));
    let config = json!({"Cmd": ["sh"], "Env": ["A=1"], "Labels": {"own": "1"}, "User": "root"});
    let seeds = changes.map(|change| format!("{change}\n{body}").into_bytes());
    Fuzz::new(seeds).with_words(&words).run(|input| {
        let text = String::from_utf8_lossy(input);
        let (change, body) = text.split_once('\n').ok_or("no body")?;
        let body: Value = serde_json::from_str(body).map_err(|error| error.to_string())?;
        let requested_config = fields::check_commit(body).map_err(|error| error.to_string())?;
        let changes = [change.to_owned()];
        let words = ImageMetadata { changes: &changes, author: "", comment: "", now: Timestamp(0) };
        image_config::committed(&image, (id, &config), &requested_config, &words)
            .map_err(|error| error.to_string())
    });
}
