//! Fuzz tests for input from Docker clients (queries, paths and archives), and for responses from
//! nodes and guests.

use super::query::Query;
use super::request_line::ParseState;
use super::routes;
use berth_api_operations::containers::compression::ArchiveCompression;
use berth_api_operations::containers::guest_replies::{Changes, GuestReply, Processes};
use berth_docker_notation::container::detach::DetachKeys;
use berth_docker_notation::container::{archive, signal, top};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::image::reference;
use berth_docker_notation::version::ApiVersion;
use berth_docker_notation::{Invalid, time};
use berth_fuzz::Fuzz;
use berth_model::container::exec::{ExecSpec, ExecState, ExecStatus};
use berth_model::container::guest_operation::{ChangeKind, FileChange, PathInfo, ProcessInfo};
use berth_model::guest::{Capabilities, ProcessSpec, StartFailure, Stdio};
use berth_model::image::ImageLayer;
use berth_model::stream::{self, FromNode, LoadedImage, OutputStream, StreamRefusal};
use berth_model::{Bytes, ContainerId, ImageId, LayerId, Timestamp};
use berth_wire::codec;
use hyper::header::HeaderValue;
use std::io::Write as _;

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
