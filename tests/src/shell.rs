//! Containers that do over the network what they are told: so a test looks at names, frames and ports by
//! using them, also while no scheduler and no node lives.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::time::Duration;

use crate::wait;

/// Where they listen.
pub const PORT: u16 = 7;

/// The command of such a busybox container: it serves a shell on every connection.
pub const COMMAND: [&str; 6] = ["nc", "-ll", "-p", "7", "-e", "sh"];

const LIMIT: Duration = Duration::from_secs(60);

/// What `script` says in the container that `port` of this machine leads to, once it says anything.
pub fn ask(port: u16, script: &str) -> String {
    ask_over(|| TcpStream::connect((Ipv4Addr::LOCALHOST, port)), script)
}

/// The same of the container that `connect` reaches.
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
