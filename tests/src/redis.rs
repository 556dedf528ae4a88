//! Redis in a container, which syncs every acknowledged write to a volume, and clients that
//! increment a counter to detect lost or duplicated writes.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::cell::Cell;
use crate::wait;

/// Runs Redis. The only output is `tick 0`, `tick 1` and so on while the VM runs, and an echo of
/// standard input.
const SCRIPT: &str = "exec 3<&0; cat <&3 & \
                      (n=0; while :; do echo tick $n; n=$((n+1)); sleep 0.2; done) & \
                      exec redis-server --protected-mode no --dir /data --logfile /dev/null \
                      --save '' --appendonly yes --appendfsync always";

/// Creates the Redis container with `port` published and stdin open. Returns its id.
pub fn create(cell: &Cell, name: &str, port: u16) -> String {
    create_with(cell, name, port, &[])
}

/// Like [`create`], with further `options` for `docker create`.
pub fn create_with(cell: &Cell, name: &str, port: u16, options: &[&str]) -> String {
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("redis").to_str().expect("a text path")]);
    docker.ok(&["volume", "create", name]);
    let (volume, publish) = (format!("{name}:/data"), format!("{port}:6379"));
    let create = ["create", "-i", "--name", name, "-m", "128m", "-v", &volume, "-p", &publish];
    docker.ok(&[&create[..], options, &["redis", "sh", "-c", SCRIPT]].concat())
}

/// The statistics of one client that increments a Redis counter.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub answers: u64,
    /// The latest counter value. It equals `answers` unless responses were lost.
    pub count: u64,
    /// The number of connections that delivered at least one response.
    pub connections: u32,
    /// The longest interval between two responses.
    pub longest_wait: Duration,
    /// Each counter value from Redis that was not greater than the previous value, paired with that
    /// previous value.
    pub regressions: Vec<(u64, u64)>,
    answered: Option<Instant>,
}

/// A client that increments one key until it is dropped.
pub struct Counter(Arc<Mutex<Tally>>);

impl Counter {
    /// Starts the client. It moves to the next of `addresses` when a connection breaks or is silent
    /// for `timeout`.
    pub fn start(key: &str, addresses: Vec<SocketAddr>, timeout: Duration) -> Counter {
        let counter = Counter(Arc::default());
        let (tally, request) = (counter.0.clone(), format!("INCR {key}\r\n"));
        std::thread::spawn(move || {
            for address in addresses.iter().cycle().take_while(|_| is_in_use(&tally)) {
                // On a connection error, move on to the next address. The error is not needed,
                // because `Tally` counts the connections.
                let _broken = count(address, &request, timeout, &tally);
                wait::pause();
            }
        });
        counter
    }

    pub fn tally(&self) -> Tally {
        locked(&self.0).clone()
    }

    /// Returns the longest interval between two responses since the last call.
    pub fn take_longest_wait(&self) -> Duration {
        std::mem::take(&mut locked(&self.0).longest_wait)
    }

    /// Waits for five more responses.
    ///
    /// # Panics
    /// On timeout, or if an acknowledged increment was lost.
    pub fn await_more(&self) {
        let before = self.tally().answers;
        let tally = wait::until(Duration::from_secs(120), "redis responds", || {
            let tally = self.tally();
            if tally.answers >= before + 5 { Ok(tally) } else { Err(format!("{tally:?}")) }
        });
        assert!(tally.regressions.is_empty(), "acknowledged writes were lost: {tally:?}");
    }
}

fn is_in_use(tally: &Arc<Mutex<Tally>>) -> bool {
    Arc::strong_count(tally) > 1
}

fn locked(tally: &Mutex<Tally>) -> MutexGuard<'_, Tally> {
    tally.lock().expect("no thread panics under this lock")
}

fn count(
    address: &SocketAddr,
    request: &str,
    timeout: Duration,
    tally: &Arc<Mutex<Tally>>,
) -> io::Result<()> {
    let stream = TcpStream::connect_timeout(address, Duration::from_secs(1))?;
    stream.set_read_timeout(Some(timeout))?;
    let (mut stream, mut is_new) = (BufReader::new(stream), true);
    while is_in_use(tally) {
        stream.get_mut().write_all(request.as_bytes())?;
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let count = line.strip_prefix(':').and_then(|rest| rest.strip_suffix("\r\n")?.parse().ok());
        let count = count.ok_or(io::ErrorKind::InvalidData)?;
        locked(tally).record(count, std::mem::take(&mut is_new));
        wait::pause();
    }
    Ok(())
}

impl Tally {
    fn record(&mut self, count: u64, on_a_new_connection: bool) {
        if count <= self.count {
            self.regressions.push((count, self.count));
        }
        let now = wait::now();
        let waited = self.answered.replace(now).map(|before| now - before);
        self.longest_wait = self.longest_wait.max(waited.unwrap_or_default());
        self.connections += u32::from(on_a_new_connection);
        (self.answers, self.count) = (self.answers + 1, count);
    }
}
