//! Tests of reading a run's output: in full, by time range, by line count, and after a torn write.

use super::*;
use berth_model::Timestamp;
use berth_model::stream::OutputFrom;
use berth_wire::record::{RecordEncoder, Stream};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Writes a log as QEMU does, in chunks that need not be complete records.
pub(super) struct Writer {
    directory: PathBuf,
    epoch: Epoch,
    records: RecordEncoder,
}

impl Writer {
    pub fn new(directory: &Path, epoch: u64) -> Writer {
        let epoch = Epoch(epoch);
        Writer { directory: directory.to_owned(), epoch, records: RecordEncoder::default() }
    }

    fn record(&mut self, stream: Stream, ms: u64, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.records.encode(stream, ms * 1_000_000, text.as_bytes(), &mut bytes);
        bytes
    }

    fn append(&self, bytes: &[u8]) {
        let path = log_path(&self.directory, self.epoch);
        let mut file = std::fs::File::options().append(true).create(true).open(path).unwrap();
        file.write_all(bytes).unwrap();
    }

    pub fn write_record(&mut self, stream: Stream, ms: u64, text: &str) {
        let bytes = self.record(stream, ms, text);
        self.append(&bytes);
    }

    fn end(&self) {
        std::fs::write(crate::output::exit_path(&self.directory, self.epoch), "{}").unwrap();
    }
}

async fn next(reader: &mut Reader) -> Option<String> {
    let chunk = tokio::time::timeout(TIMEOUT, reader.next())
        .await
        .expect("a chunk or the end of the output arrives in time");
    chunk.map(|chunk| String::from_utf8(chunk.unwrap().data).unwrap())
}

async fn logs(directory: &Path, change: impl FnOnce(&mut LogsRequest)) -> String {
    let mut request =
        LogsRequest { epoch: Epoch(9), follow: false, since: None, until: None, tail: None };
    change(&mut request);
    let mut logs = Logs::open(directory, request).await.unwrap();
    let mut text = Vec::new();
    while let Some(chunk) = tokio::time::timeout(TIMEOUT, logs.next()).await.unwrap() {
        text.extend(chunk.unwrap().data);
    }
    String::from_utf8(text).unwrap()
}

#[tokio::test]
async fn reader_follows_live_output_until_exit_record() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    let mut reader = Reader::open(directory.path(), Epoch(1), OutputFrom::Start).await.unwrap();
    // The run has not started, so the reader waits.
    let mut early = tokio::spawn(async move {
        let first = next(&mut reader).await;
        (first, reader)
    });
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut early).await.is_err());
    writer.write_record(Stream::Stdout, 1, "one");
    let (first, mut reader) = early.await.unwrap();
    assert_eq!(first.as_deref(), Some("one"));

    let torn = writer.record(Stream::Stderr, 2, "two");
    writer.append(&torn[..10]);
    let rest = {
        let writer = Writer::new(directory.path(), 1);
        let torn = torn.clone();
        tokio::spawn(async move { writer.append(&torn[10..]) })
    };
    assert_eq!(next(&mut reader).await.as_deref(), Some("two"));
    rest.await.unwrap();
    writer.write_record(Stream::Exit, 3, "status");
    assert_eq!(next(&mut reader).await, None);
}

#[tokio::test]
async fn exit_file_ends_reader_when_log_lacks_exit_record() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    writer.write_record(Stream::Stdout, 1, "one");
    let mut reader = Reader::open(directory.path(), Epoch(1), OutputFrom::Start).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("one"));
    let waiting = tokio::spawn(async move { next(&mut reader).await });
    writer.append(b"\xb7");
    writer.end();
    assert_eq!(waiting.await.unwrap(), None);
}

#[tokio::test]
async fn reader_for_new_output_only_starts_after_last_complete_record() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    for number in 0..5000 {
        writer.write_record(
            Stream::Stdout,
            number,
            &format!("line {number} {}\n", "x".repeat(100)),
        );
    }
    let torn = writer.record(Stream::Stdout, 1, "torn");
    writer.append(&torn[..20]);
    let mut reader = Reader::open(directory.path(), Epoch(1), OutputFrom::Now).await.unwrap();
    writer.append(&torn[20..]);
    assert_eq!(next(&mut reader).await.as_deref(), Some("torn"));
}

#[tokio::test]
async fn container_removal_ends_reader() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("c");
    std::fs::create_dir(&directory).unwrap();
    let mut writer = Writer::new(&directory, 1);
    writer.write_record(Stream::Stdout, 1, "one");
    let mut reader = Reader::open(&directory, Epoch(1), OutputFrom::Start).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("one"));
    std::fs::remove_dir_all(&directory).unwrap();
    assert_eq!(next(&mut reader).await, None);
}

#[tokio::test]
async fn corrupt_log_ends_reader_with_error() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    writer.write_record(Stream::Stdout, 1, "one");
    writer.append(b"not a record at all, not at all");
    let mut reader = Reader::open(directory.path(), Epoch(1), OutputFrom::Start).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("one"));
    // End the run, because only then does the reader report the garbage as damage. Before that, it
    // could be a write torn by a full disk.
    writer.end();
    assert!(matches!(reader.next().await, Some(Err(OutputError::Damaged { .. }))));
    assert!(reader.next().await.is_none());
}

#[tokio::test]
async fn torn_and_repeated_write_is_read_once() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    let (one, two) =
        (writer.record(Stream::Stdout, 1, "one"), writer.record(Stream::Stdout, 2, "two"));
    let both = [one, two].concat();
    writer.append(&both[..50]);
    let mut reader = Reader::open(directory.path(), Epoch(1), OutputFrom::Start).await.unwrap();
    let waiting = tokio::spawn(async move {
        let read = (next(&mut reader).await, next(&mut reader).await);
        (read, next(&mut reader).await)
    });
    writer.append(&both);
    writer.write_record(Stream::Exit, 3, "status");
    assert_eq!(waiting.await.unwrap(), ((Some("one".into()), Some("two".into())), None));
}

fn three_runs(directory: &Path) {
    for run in 1..=3 {
        let mut writer = Writer::new(directory, run);
        for line in 0..3 {
            writer.write_record(Stream::Stdout, run * 1000 + line, &format!("{run}.{line}\n"));
        }
        writer.write_record(Stream::Exit, run * 1000 + 9, "status");
    }
}

#[tokio::test]
async fn logs_return_all_runs_in_order() {
    let directory = tempfile::tempdir().unwrap();
    three_runs(directory.path());
    let all = "1.0\n1.1\n1.2\n2.0\n2.1\n2.2\n3.0\n3.1\n3.2\n";
    assert_eq!(logs(directory.path(), |_| {}).await, all);
    assert_eq!(logs(directory.path(), |request| request.epoch = Epoch(1)).await, &all[..12]);
}

#[tokio::test]
async fn tail_spans_multiple_runs() {
    let directory = tempfile::tempdir().unwrap();
    three_runs(directory.path());
    let tail = |count| logs(directory.path(), move |request| request.tail = Some(count));
    assert_eq!(tail(0).await, "");
    assert_eq!(tail(2).await, "3.1\n3.2\n");
    assert_eq!(tail(4).await, "2.2\n3.0\n3.1\n3.2\n");
    assert_eq!(tail(100).await.lines().count(), 9);
}

#[tokio::test]
async fn tail_of_long_log_returns_last_lines() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    let mut bytes = Vec::new();
    for number in 0..100_000 {
        bytes.extend(writer.record(Stream::Stdout, 1, &format!("line {number}\n")));
    }
    writer.append(&bytes);
    let text = logs(directory.path(), |request| request.tail = Some(2)).await;
    assert_eq!(text, "line 99998\nline 99999\n");
    let text = logs(directory.path(), |request| request.tail = Some(60_000)).await;
    assert_eq!(text.lines().count(), 60_000);
    assert!(text.starts_with("line 40000\n"));
}

#[tokio::test]
async fn since_and_until_filter_by_time() {
    let directory = tempfile::tempdir().unwrap();
    three_runs(directory.path());
    let text = logs(directory.path(), |request| {
        request.since = Some(Timestamp(1002));
        request.until = Some(Timestamp(3000));
    });
    assert_eq!(text.await, "1.2\n2.0\n2.1\n2.2\n3.0\n");
}

#[tokio::test]
async fn following_stops_when_last_run_ends() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    three_runs(&path);
    std::fs::remove_file(log_path(&path, Epoch(3))).unwrap();
    let following = tokio::spawn({
        let path = path.clone();
        async move {
            logs(&path, |request| {
                request.epoch = Epoch(3);
                request.follow = true;
                request.tail = Some(1);
            })
            .await
        }
    });
    let mut writer = Writer::new(&path, 3);
    writer.write_record(Stream::Stdout, 1, "new\n");
    writer.end();
    assert!(following.await.unwrap().ends_with("new\n"));
}

#[tokio::test]
async fn readers_stop_at_run_end_without_exit_file() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    writer.write_record(Stream::Stdout, 1, "one");
    let readers = Readers::default();
    let path = directory.path();
    let mut attached = Reader::attach(path, Epoch(1), OutputFrom::Start, &readers).await.unwrap();
    assert_eq!(next(&mut attached).await.as_deref(), Some("one"));
    let request =
        LogsRequest { epoch: Epoch(1), follow: true, since: None, until: None, tail: None };
    let mut logs = Logs::open(path, request).await.unwrap();
    logs.end_with(&readers);
    readers.end();
    assert_eq!(next(&mut attached).await, None);
    let rest = async { while logs.next().await.is_some() {} };
    tokio::time::timeout(TIMEOUT, rest).await.expect("the log reader finishes in time");
}

fn line(number: u64) -> String {
    format!("line {number} {}\n", "x".repeat(1000))
}

/// Writes a little over one million bytes of output.
fn long_log(writer: &mut Writer) {
    for number in 1..=1000 {
        writer.write_record(Stream::Stdout, number, &line(number));
    }
}

#[tokio::test]
async fn trim_waits_for_attached_reader_unless_reader_stalls() {
    let directory = tempfile::tempdir().unwrap();
    let (path, readers) = (directory.path(), Readers::default());
    let mut writer = Writer::new(path, 1);
    let mut slow = Reader::attach(path, Epoch(1), OutputFrom::Start, &readers).await.unwrap();
    long_log(&mut writer);
    let log = log_path(path, Epoch(1));
    for number in 1..=2 {
        assert_eq!(next(&mut slow).await, Some(line(number)));
        let extent = trim(&log, 100_000, 200_000, &readers).unwrap();
        // The log was trimmed exactly up to the slow reader's position, so a new reader starts
        // there.
        let mut late = Reader::open(path, Epoch(1), OutputFrom::Start).await.unwrap();
        assert_eq!(next(&mut late).await, Some(line(number + 1)), "{extent:?}");
    }
    let extent = trim(&log, 100_000, 200_000, &readers).unwrap();
    assert!(extent.length - extent.begins <= 100_000, "{extent:?}");
    let mut missed = slow.next().await;
    // The slow reader returns the output that it had already buffered before it reports the trimmed
    // part as missed.
    while matches!(missed, Some(Ok(_))) {
        missed = slow.next().await;
    }
    assert!(matches!(missed, Some(Err(OutputError::Missed(_)))), "{missed:?}");
    assert!(slow.next().await.is_none());
}

#[tokio::test]
async fn trimmed_output_is_skipped_by_docker_logs_and_unattached_readers() {
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(directory.path(), 1);
    writer.write_record(Stream::Stdout, 0, "first\n");
    let readers = Readers::default();
    let mut slow = Reader::open_at(directory.path(), Epoch(1), 0, &readers).await.unwrap();
    assert_eq!(next(&mut slow).await.as_deref(), Some("first\n"));
    long_log(&mut writer);
    let log = log_path(directory.path(), Epoch(1));
    let extent = trim(&log, 100_000, 100_000, &readers).unwrap();
    // Trimming keeps complete records, each a little over 1,000 bytes.
    assert!((98_900..=100_000).contains(&(extent.length - extent.begins)), "{extent:?}");
    assert_eq!(
        trim(&log, 100_000, 100_000, &readers).unwrap(),
        extent,
        "a second trim changes nothing"
    );
    let kept = logs(directory.path(), |_| {}).await;
    assert!(kept.starts_with("line 9") && kept.ends_with(&line(1000)), "{}", &kept[..10]);
    assert_eq!(next(&mut slow).await, Some(kept.split_inclusive('\n').next().unwrap().to_owned()));
    assert_eq!(logs(directory.path(), |request| request.tail = Some(1)).await, line(1000));
}

#[tokio::test]
async fn trimmed_log_is_read_and_measured_if_the_file_system_reports_holes_as_data() {
    let directory = tempfile::tempdir().unwrap();
    let log = log_path(directory.path(), Epoch(1));
    // The longest run of zeros that a log can have.
    let zeros = "\0".repeat(berth_wire::record::PAYLOAD_MAX);
    for records in [2, 3, 40] {
        for kept in [1, 2, 39].into_iter().filter(|kept| *kept < records) {
            let (mut writer, mut content) = (Writer::new(directory.path(), 1), Vec::new());
            let mut begins = 0;
            for number in 0..records {
                if number == records - kept {
                    content.fill(0);
                    begins = content.len() as u64;
                }
                content.extend(writer.record(Stream::Stdout, number, &zeros));
            }
            std::fs::write(&log, &content).unwrap();
            let length = content.len() as u64;
            assert_eq!(stored_bytes(&log).unwrap(), (length - begins).next_multiple_of(4096));
            let output = logs(directory.path(), |_| {}).await;
            assert_eq!(output.len(), zeros.len() * kept as usize, "{kept} of {records}");
            let extent = trim(&log, u64::MAX, 0, &Readers::default()).unwrap();
            assert_eq!(extent, LogExtent { begins, length });
        }
    }
}

#[test]
fn zeros_that_a_guest_wrote_are_freed_before_they_count_as_trimmed() {
    let directory = tempfile::tempdir().unwrap();
    let (log, mut freed) = (log_path(directory.path(), Epoch(1)), 0);
    let writer = Writer::new(directory.path(), 1);
    let allocated = || std::fs::metadata(&log).unwrap().blocks() * 512;
    for _ in 0..3 {
        writer.append(&vec![0; 5 << 20]);
        freed = trim_after(&log, freed, 8 << 20, 0, &Readers::default()).unwrap().begins;
        assert!(allocated() < 1 << 20, "{} bytes are allocated", allocated());
    }
    writer.append(&vec![0; 5 << 20]);
    forget_runs(directory.path(), Epoch(2), 8 << 20).unwrap();
    assert!(allocated() < 1 << 20, "{} bytes are allocated", allocated());
}

#[tokio::test]
async fn oldest_runs_output_is_deleted_first() {
    let directory = tempfile::tempdir().unwrap();
    for epoch in 1..=4 {
        let mut writer = Writer::new(directory.path(), epoch);
        writer.write_record(Stream::Stdout, epoch, &format!("{epoch}{}\n", "x".repeat(10_000)));
        writer.end();
    }
    forget_runs(directory.path(), Epoch(5), 30_000).unwrap();
    let kept = logs(directory.path(), |_| {}).await;
    let runs: Vec<&str> = kept.lines().map(|line| &line[..1]).collect();
    assert_eq!(runs, ["3", "4"]);
}
