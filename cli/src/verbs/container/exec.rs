//! `berth exec`: runs a command in a container, over the terminal WebSocket.

use super::syntax::{inherit_variable, split_command};
use crate::verbs::connection::Connection;
use anyhow::{Context, Result, bail, ensure};
use berth_client::view::TerminalRequest;
use berth_client::{ClientError, TerminalOutput, TerminalReceiver, TerminalSender};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use std::io::{self, IsTerminal as _, Read as _, Write};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Run a command in a running container.
///
/// Exits with the command's exit code.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "berth exec [OPTIONS] <CONTAINER> <COMMAND>...")]
#[command(after_help = "Examples:\n  \
    berth exec web ls /etc\n  \
    berth exec -it web sh")]
pub struct Arguments {
    /// Name, ID or ID prefix of the container VM, then the command. Options must precede the name.
    #[arg(required = true, trailing_var_arg = true, value_name = "CONTAINER")]
    words: Vec<String>,
    /// Forward stdin to the command.
    #[arg(long, short)]
    interactive: bool,
    /// Run the command on a terminal.
    #[arg(long, short)]
    tty: bool,
    /// User to run the command as [default: the container's user].
    #[arg(long, short)]
    user: Option<String>,
    /// Working directory of the command [default: the container's].
    #[arg(long, short)]
    workdir: Option<String>,
    /// Environment variable, as NAME=value (repeatable).
    #[arg(long, short)]
    env: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

/// Returns the exit code of the command.
pub async fn run(arguments: Arguments) -> Result<i32> {
    let (container, command) = split_command(arguments.words);
    ensure!(!command.is_empty(), "specify a command, such as `berth exec {container} ls`");
    let is_raw = arguments.tty && arguments.interactive;
    ensure!(!is_raw || io::stdin().is_terminal(), "stdin is not a terminal; omit -t");
    let mut request = TerminalRequest::default();
    request.process.command = command;
    request.process.environment = arguments.env.into_iter().map(inherit_variable).collect();
    request.process.user = arguments.user;
    request.process.working_directory = arguments.workdir;
    request.tty = arguments.tty;
    request.stdin = arguments.interactive;
    let resizes = listen(SignalKind::window_change())?;
    (request.rows, request.columns) = window_size().filter(|_| arguments.tty).unzip();
    let client = arguments.connection.client()?;
    let (sender, receiver) = client.open_terminal(&container, &request).await?;

    // Catch the signals that end a process, so that the terminal is restored first.
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let mut quit = listen(SignalKind::quit())?;
    let _raw_mode = is_raw.then(RawMode::enter).transpose()?;
    let send = async {
        // A send fails if the process has exited or the connection is lost. The receiver reports
        // both.
        let _ended = send_input(sender, &request, resizes).await;
        std::future::pending::<Result<i32>>().await
    };
    tokio::select! {
        outcome = print_output(receiver) => outcome,
        outcome = send => outcome,
        _ = hangup.recv() => Ok(129),
        _ = interrupt.recv() => Ok(130),
        _ = quit.recv() => Ok(131),
        _ = terminate.recv() => Ok(143),
    }
}

async fn print_output(mut receiver: TerminalReceiver) -> Result<i32> {
    loop {
        let written = match receiver.receive().await {
            Ok(TerminalOutput::Stdout(data)) => write_now(io::stdout(), &data),
            Ok(TerminalOutput::Stderr(data)) => write_now(io::stderr(), &data),
            Ok(TerminalOutput::Exit(code)) => return Ok(code),
            Err(ClientError::StreamEnded) => {
                bail!("the connection was lost, so the command's exit code is unknown")
            }
            Err(error) => return Err(error.into()),
        };
        match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(141),
            written => written.context("cannot write the command's output")?,
        }
    }
}

fn write_now(mut out: impl Write, data: &[u8]) -> io::Result<()> {
    out.write_all(data)?;
    out.flush()
}

/// Sends stdin and changes of the window size, until both have ended.
async fn send_input(
    mut sender: TerminalSender,
    request: &TerminalRequest,
    mut resizes: Signal,
) -> Result<(), ClientError> {
    let (chunks, mut input) = mpsc::channel(4);
    let mut is_open = request.stdin;
    if is_open {
        // A blocking read cannot be cancelled, so it gets a thread that is never joined.
        std::thread::spawn(move || read_stdin(&chunks));
    }
    loop {
        tokio::select! {
            chunk = input.recv(), if is_open => match chunk {
                Some(chunk) => sender.write(&chunk).await?,
                None => {
                    is_open = false;
                    sender.close_stdin().await?;
                }
            },
            Some(()) = resizes.recv(), if request.tty => {
                if let Some((rows, columns)) = window_size() {
                    sender.resize(rows, columns).await?;
                }
            }
            else => return Ok(()),
        }
    }
}

fn read_stdin(chunks: &mpsc::Sender<Vec<u8>>) {
    let mut buffer = vec![0; 32 << 10];
    loop {
        match io::stdin().read(&mut buffer) {
            Ok(0) => return,
            Ok(length) => {
                if chunks.blocking_send(buffer[..length].to_vec()).is_err() {
                    return;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                return crate::verbs::warnings::print([format!("cannot read stdin: {error}")]);
            }
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal> {
    signal(kind).context("cannot listen for signals")
}

/// Returns the rows and columns of the local terminal.
fn window_size() -> Option<(u16, u16)> {
    let size = tcgetwinsize(io::stdout()).or_else(|_| tcgetwinsize(io::stdin())).ok()?;
    (size.ws_row > 0 && size.ws_col > 0).then_some((size.ws_row, size.ws_col))
}

/// Keeps the terminal on stdin in raw mode, and restores its settings on drop.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> Result<Self> {
        let saved = tcgetattr(io::stdin()).context("cannot read the terminal's settings")?;
        let mut raw = saved.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).context("cannot enter raw mode")?;
        Ok(Self(saved))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _restored = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
