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

const LIMIT: Duration = Duration::from_secs(60);

/// Runs `script` in the container that is published at localhost `port`. Retries until there is
/// output, and returns it.
pub fn ask(port: u16, script: &str) -> String {
    ask_over(|| TcpStream::connect((Ipv4Addr::LOCALHOST, port)), script)
}

/// Like `ask`, but uses `connect` to reach the container.
pub fn ask_over(connect: impl Fn() -> io::Result<TcpStream>, script: &str) -> String {
    wait::until(LIMIT, &format!("a container answers `{script}`"), || {
        match connect().and_then(|stream| say(stream, script)) {
            Ok(said) if !said.is_empty() => Ok(said.trim().to_owned()),
            silence => Err(format!("{silence:?}")),
        }
    })
}

fn say(mut stream: TcpStream, script: &str) -> io::Result<String> {
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(script.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut said = String::new();
    stream.read_to_string(&mut said)?;
    Ok(said)
}
