//! `berth logs`: prints a container's output, each line on the stream that it was written to.
//!
//! Control characters are escaped on a terminal, and unchanged in a pipe or file.

use super::syntax::parse_milliseconds;
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::polling::retry_unavailable;
use crate::verbs::warnings;
use anyhow::{Context, Result};
use berth_cli_base::{clock, units};
use berth_client::view::LogLineView;
use berth_client::{Client, ClientError, LogsQuery};
use berth_model::notation::escape_line;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

/// Maximum number of stored lines that the API returns.
const TAIL_MAX: u32 = 5000;
/// Maximum number of reconnections without a new line in between. They outlast a failover.
const RECONNECTS_MAX: u32 = 300;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Print a container's output.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth logs web\n  \
    berth logs --follow --tail 20 --timestamps web")]
pub struct Arguments {
    /// Name, ID or ID prefix of the container VM.
    container: String,
    /// Keep printing new output until the container exits.
    #[arg(long, short)]
    follow: bool,
    /// Number of lines to print from the end, 0 to 5000 [default: 5000, or all with --follow].
    #[arg(long, short = 'n', value_name = "LINES")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=i64::from(TAIL_MAX)))]
    tail: Option<u32>,
    /// Print only newer lines: a duration such as 10m, or a time such as 2026-11-24T08:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<u64>,
    /// Print each line's time.
    #[arg(long, short)]
    timestamps: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Prints log lines, and keeps its position so that a new stream repeats none.
#[derive(Default)]
pub struct Printer {
    query: LogsQuery,
    format: Format,
    timestamps: bool,
    /// The time of the last printed line, and the number of printed lines with that time.
    position: Option<(u64, usize)>,
    /// Whether the container is known to have a log, so that a conflict means that its host is away.
    has_log: bool,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let (format, timestamps) = (arguments.connection.output, arguments.timestamps);
    let mut printer = Printer { format, timestamps, ..Printer::default() };
    printer.query.tail = arguments.tail;
    printer.query.since_ms = arguments.since;
    let printed = match arguments.follow {
        // Follow by id, because the container VM can be renamed before a reconnection.
        true => printer.follow(&client, &client.container_vm(&arguments.container).await?.id).await,
        false => printer.print_stored(&client, &arguments.container).await,
    };
    printed.or_else(|error| if is_broken_pipe(&error) { Ok(()) } else { Err(error) })
}

pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::BrokenPipe)
}

impl Printer {
    /// Returns a printer for a container that has been seen to run.
    pub fn after_start() -> Self {
        Self { has_log: true, ..Self::default() }
    }

    /// Prints lines until the container's run ends. Reconnects if the stream is cut.
    pub async fn follow(&mut self, client: &Client, id: &str) -> Result<()> {
        let mut reconnects = 0;
        loop {
            let before = self.position;
            let Err(error) = self.follow_once(client, id).await else { return Ok(()) };
            let is_cut = error.downcast_ref::<ClientError>().is_some_and(|error| {
                matches!(error, ClientError::StreamEnded)
                    || self.has_log
                        && (error.is_server_unavailable()
                            || error.problem().is_some_and(|it| it.status == 409))
            });
            reconnects = if self.position == before { reconnects + 1 } else { 0 };
            if !is_cut || reconnects > RECONNECTS_MAX {
                return Err(error);
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn follow_once(&mut self, client: &Client, id: &str) -> Result<()> {
        let mut query = self.query.clone();
        if let Some((at_ms, _)) = self.position {
            (query.tail, query.since_ms) = (None, Some(at_ms));
        }
        query.all = query.tail.is_none();
        let open = async || client.follow_logs(id, &query).await;
        let mut stream = match self.has_log {
            true => open().await?,
            false => retry_unavailable(None, open).await?,
        };
        self.has_log = true;
        let mut repeated = self.position;
        while let Some(line) = stream.next_line().await? {
            if !is_repeated(&mut repeated, line.at_ms) {
                self.print(&line)?;
            }
        }
        Ok(())
    }

    async fn print_stored(&mut self, client: &Client, container: &str) -> Result<()> {
        let mut query = self.query.clone();
        query.tail = query.tail.or(Some(TAIL_MAX));
        let logs = client.logs_of(container, &query).await?;
        logs.lines.iter().try_for_each(|line| self.print(line))?;
        if self.query.tail.is_none() && logs.lines.len() >= TAIL_MAX as usize {
            warnings::print([format!(
                "only the last {TAIL_MAX} lines were read; --follow reads all"
            )]);
        }
        warnings::print(logs.truncated.then(|| "long lines were cut after 4096 bytes".to_owned()));
        Ok(())
    }

    fn print(&mut self, line: &LogLineView) -> Result<()> {
        self.position = match self.position {
            Some((at_ms, count)) if at_ms == line.at_ms => Some((at_ms, count + 1)),
            Some(_) | None => Some((line.at_ms, 1)),
        };
        let text = match self.format {
            Format::Table if self.timestamps => {
                format!("{} {}", units::time(line.at_ms), line.text)
            }
            Format::Table => line.text.clone(),
            Format::Json => serde_json::to_string(line)?,
            Format::Yaml => format!("---\n{}", output::serialize(Format::Yaml, line)?.trim_end()),
        };
        let written = match self.format == Format::Table && line.stream == "stderr" {
            true => write_lines(io::stderr(), &text),
            false => write_lines(io::stdout(), &text),
        };
        written.context("cannot write the container's output")
    }
}

/// Returns whether a line of a resumed stream was already printed, and counts it off `position`.
fn is_repeated(position: &mut Option<(u64, usize)>, line_at_ms: u64) -> bool {
    *position = match *position {
        Some((at_ms, count)) if line_at_ms < at_ms => Some((at_ms, count)),
        Some((at_ms, count)) if line_at_ms == at_ms && count > 0 => Some((at_ms, count - 1)),
        Some(_) | None => None,
    };
    position.is_some()
}

fn write_lines(mut out: impl Write + IsTerminal, text: &str) -> io::Result<()> {
    if !out.is_terminal() {
        return writeln!(out, "{text}");
    }
    text.split('\n').try_for_each(|line| {
        let columns: Vec<String> = line.split('\t').map(escape_line).collect();
        writeln!(out, "{}", columns.join("\t"))
    })
}

/// Parses `--since` into milliseconds since 1970. Refuses a bare number, which is a duration in
/// other flags but a timestamp in Docker.
fn parse_since(text: &str) -> Result<u64, String> {
    if let Ok(time) = chrono::DateTime::parse_from_rfc3339(text) {
        return Ok(u64::try_from(time.timestamp_millis()).unwrap_or(0));
    }
    match parse_milliseconds(text) {
        Ok(age) if text.parse::<f64>().is_err() => Ok(clock::wall().0.saturating_sub(age)),
        Ok(_) | Err(_) => {
            Err(format!("`{text}` is not a time; write it as 10m or 2026-11-24T08:00:00Z"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows a log whose requests fail with 409 and then with 404, and returns the final status.
    async fn final_status(mut printer: Printer) -> Option<u16> {
        use std::io::BufRead as _;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for status in [409, 404] {
                let (mut stream, _) = listener.accept().unwrap();
                io::BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty);
                let body = serde_json::json!({
                    "type": "", "title": "", "status": status, "detail": "", "code": "", "request_id": "",
                });
                let headers = "content-type: application/problem+json\r\nconnection: close";
                write!(stream, "HTTP/1.1 {status} Error\r\n{headers}\r\n\r\n{body}").unwrap();
            }
        });
        let error =
            printer.follow(&Client::new(&[server], None).unwrap(), "job").await.unwrap_err();
        Some(error.downcast_ref::<ClientError>()?.problem()?.status)
    }

    #[tokio::test]
    async fn first_log_request_is_retried_only_for_a_container_that_has_run() {
        assert_eq!(final_status(Printer::after_start()).await, Some(404));
        assert_eq!(final_status(Printer::default()).await, Some(409));
    }

    #[test]
    fn resumed_stream_skips_only_printed_lines() {
        let mut position = Some((5, 2));
        let skipped = [4, 5, 5, 5, 4, 6].map(|at_ms| is_repeated(&mut position, at_ms));
        assert_eq!(skipped, [true, true, true, false, false, false]);
    }

    #[test]
    fn since_takes_time_or_duration_with_unit() {
        assert_eq!(parse_since("1970-01-01T01:00:01+01:00"), Ok(1000));
        assert!(parse_since("10m").unwrap() <= clock::wall().0 - 600_000);
        assert!(parse_since("600").is_err() && parse_since("yesterday").is_err());
    }
}
