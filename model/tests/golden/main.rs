//! Golden bytes of the messages between schedulers, nodes and guest agents. These may run different
//! releases, so moving a variant or field must break a test here before it breaks a cell.
//!
//! A new variant goes last and gets its bytes here (`UPDATE_EXPECT=1` writes them). Changing the
//! bytes of a released variant requires a new protocol version.

mod enums;
mod guests;
mod handover;
mod networks;
mod service_commands;
mod sessions;
mod streams;
mod volumes;

use berth_model::guest::{Capabilities, ProcessSpec, Stdio};
use berth_model::{
    Bytes, ContainerId, ContainerSpec, DatastoreId, Demand, EndpointId, ImageId, LogDriver,
    MilliCpus, RestartPolicy, RunOrder, VolumeId,
};
use berth_wire::codec;
use expect_test::Expect;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::error::Error as _;
use std::fmt::{Debug, Write as _};

const CONTAINER: ContainerId = ContainerId::from_bytes([0xc0; 32]);
const DATASTORE: DatastoreId = DatastoreId::from_bytes([0xd0; 16]);
const ENDPOINT: EndpointId = EndpointId::from_bytes([0xe0; 16]);
const IMAGE: ImageId = ImageId::from_bytes([0x10; 32]);
const VOLUME: VolumeId = VolumeId::from_bytes([0x70; 16]);

/// Compares the encoding of every variant of an enum, in declaration order, with the golden bytes.
#[track_caller]
fn check<T>(variants: &[T], expected: &Expect)
where
    T: Serialize + DeserializeOwned + Debug + PartialEq,
{
    let mut lines = String::new();
    for variant in variants {
        let bytes = codec::encode(variant);
        assert_eq!(codec::decode::<T>(&bytes, 1 << 20).expect("encoded variant decodes"), *variant);
        let debug_text = format!("{variant:?}");
        let name = debug_text.split(|c: char| !c.is_alphanumeric()).next().expect("a name");
        writeln!(lines, "{name} {}", hex::encode(bytes)).expect("writing to a String succeeds");
    }
    expected.assert_eq(&lines);
    // Check that `variants` lists every variant of the enum. The error from decoding an
    // out-of-range variant index states the enum's variant count, which must equal the list's
    // length.
    let error = codec::decode::<T>(&[250], 1).expect_err("no enum has a variant 250");
    let message = error.source().expect("a cause").to_string();
    let count = format!("0 <= i < {}", variants.len());
    assert!(message.contains(&count), "a variant has no golden bytes: {message}");
}

fn process() -> ProcessSpec {
    ProcessSpec {
        arguments: vec!["sh".to_owned()],
        environment: vec!["A=b".to_owned()],
        working_directory: "/w".to_owned(),
        user: "app".to_owned(),
        capabilities: Capabilities(5),
        stdio: Stdio::Pipes { stdin: true },
        groups: vec!["wheel".to_owned()],
        no_new_privileges: true,
        ulimits: vec![],
        oom_score_adjustment: -2,
    }
}

/// Returns a sample `RunOrder`. Its fields are those of version 4 of the command encoding, which
/// the scheduler's golden tests check.
fn order() -> RunOrder {
    let spec = ContainerSpec {
        image: IMAGE,
        image_reference: "busybox".to_owned(),
        entrypoint: vec![],
        command: vec!["sh".to_owned()],
        environment: vec![],
        working_directory: String::new(),
        user: String::new(),
        hostname: "h".to_owned(),
        domain_name: String::new(),
        tty: false,
        open_stdin: true,
        stdin_once: false,
        stop_signal: 15,
        stop_timeout_seconds: None,
        demand: Demand { cpu: MilliCpus(500), memory: Bytes(7), ..Demand::default() },
        network: berth_model::container::NetworkMode::Egress,
        auto_remove: true,
        volumes: vec![],
        exposed_ports: vec![],
        extra_hosts: vec![],
        dns: vec![],
        dns_search: vec![],
        shm_size: Bytes(9),
        labels: [].into(),
        confinement: None,
        restart: RestartPolicy::Always,
        health: None,
        log: LogDriver::None,
        docker_request: "{}".to_owned(),
    };
    RunOrder {
        name: "web".to_owned(),
        spec: spec.into(),
        image_datastore: DATASTORE,
        cpu_model: "host".to_owned(),
        numa: vec![1],
        endpoint: ENDPOINT,
        ran: true,
    }
}
