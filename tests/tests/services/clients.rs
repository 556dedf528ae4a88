//! Constant HTTP load on a service. Each client sends one request at a time, and never retries.
//!
//! Each of the given hosts has two clients. A thread of the test uses the host's published port. A
//! guest on the host alternates between the service's name and its virtual IP. The guest's results
//! are read through a published port too, so they are available without a scheduler.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use berth_tests::cell::Cell;
use berth_tests::hosts::Host;
use berth_tests::{command_line, shell, wait};

use super::stack::{NETWORK, Stack};
use super::{PORT, TIMEOUT, words};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of polling intervals between two requests of a thread, to leave CPU time for the guests.
const PAUSES: u32 = 5;
const RESULTS: &str = "/dev/shm/results";

pub struct Clients {
    clients: Vec<Client>,
    phase: String,
    phase_started: Instant,
    answers: usize,
    failures: Vec<Failure>,
}

#[derive(Debug)]
pub struct Failure {
    pub client: String,
    /// The start of the request. It is unknown for a guest's request.
    pub started: Option<Instant>,
}

struct Client {
    name: String,
    source: Source,
    /// The replicas' pages that the client has received recently.
    pages: BTreeSet<String>,
}

enum Source {
    /// The thread ends when the receiver is dropped.
    Thread(Receiver<Request>),
    Guest {
        shell: SocketAddr,
        lines_read: usize,
    },
}

struct Request {
    started: Option<Instant>,
    page: Result<String, String>,
}

impl Clients {
    pub fn start(cell: &Cell, stack: &Stack, hosts: &[Host]) -> Clients {
        let mut clients = Vec::new();
        for host in hosts {
            let thread = Source::thread(SocketAddr::new(host.address, PORT));
            let guest = Source::guest(cell, stack, host);
            for (kind, source) in [("port", thread), ("guest", guest)] {
                let name = format!("{kind}-{}", host.name);
                clients.push(Client { name, source, pages: BTreeSet::new() });
            }
        }
        let (phase, phase_started) = ("the start".to_owned(), wait::now());
        Clients { clients, phase, phase_started, answers: 0, failures: Vec::new() }
    }

    /// Names the phase to which requests belong from now on.
    pub fn begin_phase(&mut self, phase: &str) {
        self.collect();
        (self.phase, self.phase_started) = (phase.to_owned(), wait::now());
        self.answers = 0;
    }

    /// Returns the requests that have failed since the last call, which includes any between two
    /// phases.
    pub fn end_phase(&mut self) -> Vec<Failure> {
        self.collect();
        eprintln!("{} requests succeeded, and {} failed", self.answers, self.failures.len());
        std::mem::take(&mut self.failures)
    }

    /// Waits until every client has new responses from `count` replicas, all with `text`.
    pub fn await_replicas(&mut self, count: usize, text: &str) {
        self.collect();
        self.clients.iter_mut().for_each(|client| client.pages.clear());
        wait::until(TIMEOUT, &format!("every client reaches {count} replicas"), || {
            self.collect();
            let behind = self.clients.iter().find(|client| client.pages.len() < count);
            behind.map_or(Ok(()), |it| Err(format!("{} has {:?}", it.name, it.pages)))
        });
        for Client { name, pages, .. } in &self.clients {
            let is_expected = pages.len() == count && pages.iter().all(|it| it.contains(text));
            assert!(is_expected, "{name} expected {count} replicas with `{text}`: {pages:?}");
        }
    }

    pub fn stop(&mut self, stack: &Stack) {
        for client in self.clients.drain(..) {
            if matches!(client.source, Source::Guest { .. }) {
                stack.ok(&format!("rm -f {}", client.name));
            }
        }
    }

    /// Takes at least one new result from each client, and prints the failures.
    fn collect(&mut self) {
        for client in &mut self.clients {
            for Request { started, page } in client.source.take() {
                match page {
                    Ok(page) => {
                        self.answers += 1;
                        client.pages.insert(page);
                    }
                    Err(error) => {
                        let offset = started.map(|at| at.duration_since(self.phase_started));
                        let time = offset.map(|it| format!(" at {it:.2?}")).unwrap_or_default();
                        eprintln!("{} failed during {}{time}: {error}", client.name, self.phase);
                        self.failures.push(Failure { client: client.name.clone(), started });
                    }
                }
            }
        }
    }
}

impl Source {
    fn thread(address: SocketAddr) -> Source {
        let (sender, receiver) = channel();
        std::thread::spawn(move || {
            loop {
                let started = Some(wait::now());
                let page = get(address).map_err(|error| error.to_string());
                if sender.send(Request { started, page }).is_err() {
                    return;
                }
                (0..PAUSES).for_each(|_| wait::pause());
            }
        });
        Source::Thread(receiver)
    }

    fn guest(cell: &Cell, stack: &Stack, host: &Host) -> Source {
        let (name, port) = (&host.name, PORT + host.number);
        let rule = format!("rule create on-{name} --select host={name} hosts {name}");
        command_line::ok(cell, 1, &words(&rule));
        let (serve, address) = (shell::COMMAND.join(" "), stack.virtual_ip());
        let timeout = REQUEST_TIMEOUT.as_secs();
        let script = format!(
            "{serve} & while :; do for target in web {address}; do \
               if page=$(timeout {timeout} wget -q -O - http://$target/ 2>&1) && [ -n \"$page\" ]; \
               then echo \"ok $page\"; else echo $target, $(date +%T) UTC: $page; fi; \
               sleep 0.3; \
             done; done > {RESULTS}"
        );
        let run = format!(
            "run -d --name guest-{name} -m 64m -l host={name} --network {NETWORK} -p {port}:{} \
             busybox sh -c",
            shell::PORT
        );
        stack.docker.ok(&[words(&run), vec![script.as_str()]].concat());
        Source::Guest { shell: SocketAddr::new(host.address, port), lines_read: 0 }
    }

    /// Waits for a new result, and returns all new results.
    fn take(&mut self) -> Vec<Request> {
        match self {
            Source::Thread(receiver) => {
                let first = receiver.recv_timeout(TIMEOUT).expect("the client's thread runs");
                std::iter::once(first).chain(receiver.try_iter()).collect()
            }
            Source::Guest { shell: address, lines_read } => {
                let script = format!("tail -n +{} {RESULTS}", *lines_read + 1);
                let lines = shell::ask_over(|| TcpStream::connect(*address), &script);
                *lines_read += lines.lines().count();
                let request = |line: &str| {
                    let page = line.strip_prefix("ok ").map(str::to_owned);
                    Request { started: None, page: page.ok_or_else(|| line.to_owned()) }
                };
                lines.lines().map(request).collect()
            }
        }
    }
}

/// Returns the page of a successful response.
fn get(address: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.split_once("\r\n\r\n") {
        Some((head, page)) if head.contains(" 200 ") && page.ends_with('\n') => {
            Ok(page.trim().to_owned())
        }
        Some(_) | None => Err(io::Error::other(format!("the response is {response:?}"))),
    }
}
