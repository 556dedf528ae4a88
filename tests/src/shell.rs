//! Containers that serve a shell over TCP. Tests use them to exercise DNS, forwarding and published
//! ports, even while no scheduler or node is running.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::time::Duration;

use crate::wait;

/// The container port on which the shell listens.
pub const PORT: u16 = 7;

/// The busybox command that serves a shell on every connection.
pub const COMMAND: [&str; 6] = ["nc", "-ll", "-p", "7", "-e", "sh"];

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `script` in the container that is published at localhost `port`. Retries until there is
/// output, and returns it.
pub fn ask(port: u16, script: &str) -> String {
    ask_over(|| TcpStream::connect((Ipv4Addr::LOCALHOST, port)), script)
}

/// Like `ask`, but uses `connect` to reach the container.
pub fn ask_over(connect: impl Fn() -> io::Result<TcpStream>, script: &str) -> String {
    wait::until(TIMEOUT, &format!("the container responds to `{script}`"), || {
        match connect().and_then(|stream| run_script(stream, script)) {
            Ok(output) if !output.is_empty() => Ok(output.trim().to_owned()),
            failure => Err(format!("{failure:?}")),
        }
    })
}

fn run_script(mut stream: TcpStream, script: &str) -> io::Result<String> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(script.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut output = String::new();
    stream.read_to_string(&mut output)?;
    Ok(output)
}
