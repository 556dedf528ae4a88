//! Fuzz tests for input from Docker clients (bodies, queries and paths), and for responses from
//! nodes and guests.

use super::containers::compression::ArchiveCompression;
use super::containers::guest_replies::{Changes, GuestReply, Processes};
use super::query::Query;
use super::request_line::ParseState;
use super::routes;
use crate::translate::container::detach::DetachKeys;
use crate::translate::container::request::CreateRequest;
use crate::translate::container::spec::ContainerOptions;
use crate::translate::container::spec::tests::image;
use crate::translate::container::tests::{running, vm};
use crate::translate::container::{archive, exec, signal, top, update};
use crate::translate::fields;
use crate::translate::filter::Filters;
use crate::translate::image::image_config::{self, ImageMetadata};
use crate::translate::image::reference;
use crate::translate::version::ApiVersion;
use crate::translate::volume::{VolumeRequest, mounts};
use crate::translate::{Invalid, time};
use berth_fuzz::Fuzz;
use berth_model::container::exec::{ExecSpec, ExecState, ExecStatus};
use berth_model::container::guest_operation::{ChangeKind, FileChange, PathInfo, ProcessInfo};
use berth_model::guest::{Capabilities, ProcessSpec, StartFailure, Stdio};
use berth_model::image::{ImageConfig, ImageLayer};
use berth_model::stream::{self, FromNode, LoadedImage, OutputStream, StreamRefusal};
use berth_model::{Bytes, ContainerId, ImageId, LayerId, Timestamp};
use berth_wire::codec;
use hyper::header::HeaderValue;
use serde_json::{Value, json};
use std::io::Write as _;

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

#[test]
fn arbitrary_paths_and_queries_do_not_panic() {
    let seeds = [
        "GET /v1.47/containers/json?all=1&limit=5&filters=%7B%22label%22%3A%5B%22a%22%5D%7D",
        "GET /containers/web/logs?stdout=1&follow=0&tail=10&since=1700000000.5",
        "POST /v1.50/containers/create?name=web",
        "DELETE /containers/a%2Fb?force=true",
    ];
    let words = ["%00", "%ff", "%", "/", "//", "&", "=", "v1.", "v99999999999.1", "{\"a\":{}}"];
    let seeds = seeds.map(|seed| seed.as_bytes().to_vec());
    Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
        let text = String::from_utf8_lossy(input);
        let (method, target) = text.split_once(' ').ok_or("no method")?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (_, path) = ApiVersion::split(path).map_err(|refused| refused.message)?;
        let matched = routes::find(method, path).ok_or("no such page")?;
        let endpoint = format!("{} {}", matched.method, matched.template);
        let query = Query::read(&endpoint, query).map_err(|error| error.message)?;
        let filters = Filters::parse(query.text("filters"), &["label"]);
        filters.map(drop).map_err(|error| error.to_string())
    });
}

/// The percent-encoding of HTTP request lines must give the same result however the input is split
/// into chunks.
#[test]
fn request_line_rewriting_is_independent_of_chunk_boundaries() {
    let seeds = [
        "GET /a?filters={\"b\":[\"c\"]} HTTP/1.1\r\nIf-Match: \"d\"\r\n\r\n",
        "\r\nPOST /a?b=<c> HTTP/1.1\n\n{\"d\":\"<e>\"}",
    ];
    let seeds = seeds.map(|seed| seed.as_bytes().to_vec());
    let words = ["\"", "<", "\r", "\n", "\r\n\r\n"];
    Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
        let read = |chunks: std::slice::Chunks<'_, u8>| {
            let (mut state, mut read) = (ParseState::Before(0), Vec::new());
            for chunk in chunks {
                read.extend(state.pass(chunk).unwrap_or_else(|| chunk.to_vec()));
            }
            (state, read)
        };
        assert_eq!(read(input.chunks(1 + input.len())), read(input.chunks(1 + input.len() / 3)));
        Ok(())
    });
}

/// Passes the whole fuzz input to each parser of a query parameter value: image reference, signal,
/// detach keys and time.
#[test]
fn arbitrary_query_parameter_values_do_not_panic() {
    let seeds = ["busybox:latest", "RTMIN+3", "ctrl-p,ctrl-q", "1700000000.5"];
    let words = ["sha256:", "@", "2023-11-14T22:13:20Z", "-", "e9", "\u{130}"];
    Fuzz::new(seeds.map(|seed| seed.as_bytes().to_vec())).with_words(&words).run(|input| {
        let text = String::from_utf8_lossy(input);
        let refused = [
            reference::parse(&text).err(),
            signal::parse(&text).err(),
            DetachKeys::parse(&text).err(),
            time::parse_ns("since", &text).err(),
        ];
        refused
            .into_iter()
            .collect::<Option<Vec<Invalid>>>()
            .map_or(Ok(()), |all| Err(all.iter().map(ToString::to_string).collect::<String>()))
    });
}

fn process() -> ProcessInfo {
    ProcessInfo {
        pid: 7,
        parent: 1,
        uid: 1000,
        user: "app".into(),
        cpu_ns: 1 << 40,
        age_ns: 1 << 41,
        terminal: "pts/0".into(),
        state: 'S',
        nice: -5,
        resident: Bytes::mib(1),
        size: Bytes::mib(4),
        name: "sh".into(),
        command: "sh -c x".into(),
    }
}

#[test]
fn arbitrary_ps_arguments_do_not_panic() {
    let context = top::ColumnContext { now: Timestamp(1 << 40), memory: Bytes::mib(100) };
    let seeds = ["-ef", "auxww", "-eo pid,comm", "-o etime,%cpu stat"];
    let words = ["-", "-o", "axo", "--", ",", "pid", "\u{a0}", "\u{130}"];
    Fuzz::new(seeds.map(|seed| seed.as_bytes().to_vec())).with_words(&words).run(|input| {
        let table = top::show(&String::from_utf8_lossy(input), &[process()], context);
        table.map(drop).map_err(|invalid| invalid.to_string())
    });
}

/// Fuzzes the archives that `docker cp` sends, split into chunks.
#[test]
fn arbitrary_compressed_archives_do_not_panic() {
    let packed = |content: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(content).expect("writing to a Vec succeeds");
        encoder.finish().expect("writing to a Vec succeeds")
    };
    let (text, zeros) = (packed(b"hosts of a tar archive"), packed(&[0; 100_000]));
    let seeds = [[&text[..], &zeros].concat(), text, b"hosts as they are".to_vec()];
    // The fuzzer's memory limit allows 1100 bytes per input byte, because Deflate can expand one
    // byte to as many as 1032.
    Fuzz::new(seeds).with_memory(4 << 20, 1100).run(|input| -> Result<(), String> {
        let mut compression = ArchiveCompression::default();
        for chunk in input.chunks(1 + input.len() / 3) {
            compression.unpack(chunk).map_err(|error| error.message)?;
        }
        compression.finish().map(drop).map_err(|error| error.message)
    });
}

/// Nodes forward guest agent replies without validating them, so this decoder sees untrusted input.
#[test]
fn arbitrary_guest_process_lists_do_not_panic() {
    let context = top::ColumnContext { now: Timestamp(1 << 40), memory: Bytes::mib(100) };
    Fuzz::new([codec::encode(&vec![process(), process()])]).run(|input| -> Result<(), String> {
        let processes = Processes::read(input).map_err(|error| error.to_string())?;
        for columns in ["-ef", "aux", "-o etime,stat,comm,ni"] {
            top::show(columns, &processes.0, context).map_err(|invalid| invalid.to_string())?;
        }
        Ok(())
    });
}

#[test]
fn arbitrary_guest_filesystem_changes_do_not_panic() {
    let changes = [("/etc/passwd", ChangeKind::Modified), ("/new", ChangeKind::Added)]
        .map(|(path, kind)| FileChange { path: path.to_owned(), kind });
    Fuzz::new([codec::encode(&changes.to_vec())]).run(Changes::read);
}

#[test]
fn arbitrary_guest_path_metadata_yields_valid_http_header() {
    let path = PathInfo {
        name: "hosts".into(),
        size: 300,
        mode: 0o100644,
        modified: (1 << 30, 5),
        link_target: "/etc/hosts".into(),
    };
    Fuzz::new([codec::encode(&path)]).run(|input| -> Result<(), String> {
        let path = PathInfo::read(input).map_err(|error| error.to_string())?;
        HeaderValue::try_from(archive::path_stat(&path)).expect("base64 fits into a header");
        Ok(())
    });
}

#[test]
fn arbitrary_node_stream_messages_do_not_panic() {
    let process = ProcessSpec {
        arguments: vec!["sh".to_owned()],
        environment: vec!["A=b".to_owned()],
        working_directory: "/".to_owned(),
        user: String::new(),
        capabilities: Capabilities::DOCKER_DEFAULT,
        stdio: Stdio::Terminal { stdin: true, rows: 24, columns: 80 },
        groups: Vec::new(),
        no_new_privileges: true,
        ulimits: vec![],
        oom_score_adjustment: 0,
    };
    let spec = ExecSpec {
        process,
        privileged: false,
        stdin: true,
        stdout: true,
        stderr: false,
        detach_keys: String::new(),
    };
    let image = LoadedImage {
        id: ImageId::from_bytes([1; 32]),
        references: vec!["busybox:latest".to_owned()],
        config: Default::default(),
        document: "{}".to_owned(),
        size: Bytes::mib(4),
        layers: vec![ImageLayer { id: LayerId::from_bytes([2; 32]), size: Bytes::mib(4) }],
    };
    let refusal = StreamRefusal::NotHere(ContainerId::from_bytes([1; 32]));
    let messages = [
        FromNode::Accepted,
        FromNode::Refused(refusal),
        FromNode::Output { stream: OutputStream::Stderr, time_ns: 1 << 60, data: vec![7; 300] },
        FromNode::Progress { layer: "1".into(), current: Bytes::mib(1), total: Bytes::mib(2) },
        FromNode::Loaded(Box::new(image)),
        FromNode::Stats(Box::default()),
        FromNode::Exec(Box::new(ExecState { spec, standing: ExecStatus::Running { pid: 300 } })),
        FromNode::NotStarted(StartFailure { code: 127, text: "no such file".to_owned() }),
        FromNode::Failed("no disk".to_owned()),
    ];
    let seeds = messages.map(|message| codec::encode(&message));
    Fuzz::new(seeds).run(|input| codec::decode::<FromNode>(input, stream::MESSAGE_MAX));
}
