//! Clients that read and write concurrently through all schedulers, and record a history for
//! linearizability checking.
//!
//! Each register is an endpoint, identified by name, and its value is the default memory size.
//! Every write uses a unique value, so a read always identifies the write that it saw. An
//! unanswered write is retried on another scheduler with the same idempotency key.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_client::view::{EndpointRequest, EndpointSettings, EndpointView, bounds};
use berth_client::{ClientError, ListQuery, WriteOptions};
use berth_model::IdempotencyKey;
use berth_simulate::history::{History, RegisterAction, Span};

use crate::namespaces::NamespaceHandle;
use crate::schedulers::{API, READY_TIMEOUT, Schedulers};
use crate::wait;

/// A history whose keys are endpoint names and whose values are default memory sizes in bytes.
pub type EndpointHistory = History<String, u64>;

/// Timeout for one request, after which a client tries another scheduler.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// After this timeout, a client stops retrying a write.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of iterations of a client's read-and-write loop after which it switches scheduler, even
/// if the current one responds.
const ROUNDS_PER_SCHEDULER: u64 = 16;
/// Number of endpoint names that the clients contend for at one time. The clients switch to a new
/// set of names after each `NAME_LIFETIME`.
const NAMES: u64 = 4;
const NAME_LIFETIME: Duration = Duration::from_secs(10);

/// A set of running clients that read and write endpoints through all schedulers.
pub struct Load {
    common: Arc<Common>,
    clients: Vec<JoinHandle<EndpointHistory>>,
}

struct Common {
    started: Instant,
    stop: AtomicBool,
    /// The next value for a client to write. It is shared, so that every write uses a unique value.
    value: AtomicU64,
    /// The invocation and response times of each accepted write.
    accepted: Mutex<Vec<(u64, u64)>>,
}

impl Common {
    /// Microseconds since the load began.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).expect("the elapsed time fits in a u64")
    }
}

impl Load {
    pub fn start(schedulers: &Schedulers, clients: usize) -> Load {
        let common = Arc::new(Common {
            started: wait::now(),
            stop: AtomicBool::new(false),
            value: AtomicU64::new(bounds::MEMORY_MIN),
            accepted: Mutex::default(),
        });
        let start = |number| {
            let (common, namespaces) = (common.clone(), schedulers.namespace_handles());
            std::thread::spawn(move || Client::new(common, Caller::new(namespaces, number)).work())
        };
        let clients = (0..clients).map(start).collect();
        Load { common, clients }
    }

    pub fn now(&self) -> u64 {
        self.common.now()
    }

    /// The time from `instant` until a scheduler first accepted a write that was sent after
    /// `instant`.
    pub fn accepted_after(&self, instant: u64) -> Result<Duration, String> {
        let accepted = self.common.accepted.lock().expect("no client panics under this lock");
        let later = accepted.iter().filter(|(called, _)| *called >= instant);
        let first = later.map(|(_, answered)| answered - instant).min();
        first.map(Duration::from_micros).ok_or_else(|| format!("{} before", accepted.len()))
    }

    /// The longest time after `instant` in which no write was accepted.
    pub fn longest_pause(&self, instant: u64) -> Duration {
        let accepted = self.common.accepted.lock().expect("no client panics under this lock");
        let later = accepted.iter().map(|(_, answered)| *answered).filter(|at| *at > instant);
        let mut moments: Vec<u64> = later.chain([instant, self.common.now()]).collect();
        moments.sort_unstable();
        let pauses = moments.windows(2).map(|pair| pair[1] - pair[0]);
        Duration::from_micros(pauses.max().unwrap_or(0))
    }

    pub fn accepted(&self) -> usize {
        self.common.accepted.lock().expect("no client panics under this lock").len()
    }

    /// Stops the clients, then reads the final values through every scheduler. Returns the history.
    pub fn stop(self, schedulers: &Schedulers) -> EndpointHistory {
        self.common.stop.store(true, Ordering::Relaxed);
        let mut history = EndpointHistory::default();
        for client in self.clients {
            history.extend(client.join().expect("no client panicked on an unexpected response"));
        }
        let namespaces = schedulers.namespace_handles();
        let replicas = namespaces.len();
        let mut last = Client::new(self.common, Caller::new(namespaces, 0));
        for _ in 0..replicas {
            last.read_all(&mut history);
            last.caller.next_scheduler();
        }
        history
    }
}

/// An API client that rotates through the schedulers. It calls each from inside that scheduler's
/// network namespace.
pub struct Caller {
    namespaces: Vec<NamespaceHandle>,
    apis: Vec<berth_client::Client>,
    runtime: tokio::runtime::Runtime,
    at: usize,
}

impl Caller {
    pub fn new(namespaces: Vec<NamespaceHandle>, at: usize) -> Caller {
        let api = |_: &NamespaceHandle| berth_client::Client::new(&[API.to_owned()], None);
        let apis = namespaces.iter().map(api).collect::<Result<_, _>>().expect("an HTTP client");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let at = at % namespaces.len();
        Caller { namespaces, apis, runtime: runtime.expect("a runtime for one thread"), at }
    }

    /// Calls the current scheduler. Returns `None` on timeout.
    pub fn request<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        call: impl FnOnce(berth_client::Client) -> F,
    ) -> Option<Result<T, ClientError>> {
        let call = call(self.apis[self.at].clone());
        let answer = async { tokio::time::timeout(WAIT_TIMEOUT, call).await };
        self.namespaces[self.at].within(|| self.runtime.block_on(answer)).ok()
    }

    /// Switches to the next scheduler.
    pub fn next_scheduler(&mut self) {
        self.at = (self.at + 1) % self.namespaces.len();
    }

    /// Returns the leader's index if all schedulers agree on the term and the leader.
    pub fn leader(&mut self) -> Result<usize, String> {
        let mut views = Vec::new();
        for _ in 0..self.namespaces.len() {
            let replica = match self.request(|api| async move { api.cell_stale().await }) {
                Some(Ok(cell)) => cell.replica,
                other => return Err(format!("scheduler {}: {other:?}", self.at + 1)),
            };
            views.push((replica.term, replica.leader));
            self.next_scheduler();
        }
        match views[0] {
            (_, Some(leader)) if views.iter().all(|one| *one == views[0]) => {
                Ok(usize::try_from(leader).expect("a replica's number") - 1)
            }
            _ => Err(format!("terms and leaders: {views:?}")),
        }
    }
}

struct Client {
    common: Arc<Common>,
    caller: Caller,
    history: EndpointHistory,
}

/// The result of a write, after all retries.
enum Outcome {
    Accepted,
    /// The write was definitely rejected, with this error code.
    Refused(String),
    /// Every attempt failed in a way that guarantees that the write was not applied.
    NotApplied,
    Unknown,
}

impl Client {
    fn new(common: Arc<Common>, caller: Caller) -> Client {
        Client { common, caller, history: EndpointHistory::default() }
    }

    fn work(mut self) -> EndpointHistory {
        for round in 0_u64.. {
            if self.common.stop.load(Ordering::Relaxed) {
                break;
            }
            if round % ROUNDS_PER_SCHEDULER == 0 {
                self.caller.next_scheduler();
            }
            let now = Duration::from_micros(self.common.now());
            let age = now.as_secs() / NAME_LIFETIME.as_secs();
            let name = format!("shared-{age}-{}", (round + self.caller.at as u64) % NAMES);
            match self.read(&name) {
                None => self.caller.next_scheduler(),
                Some(None) => self.create(name),
                Some(Some(found)) if round % 3 == 0 => self.replace(name, found),
                Some(Some(_)) if round % 3 == 1 => self.write(name),
                Some(Some(_)) => self.create(format!("own-{}", self.value())),
            }
        }
        self.history
    }

    fn value(&self) -> u64 {
        self.common.value.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns `None` if the read failed, and `Some(None)` if the endpoint does not exist.
    fn read(&mut self, name: &str) -> Option<Option<EndpointView>> {
        let called = self.common.now();
        let answer = self.caller.request(|api| async move { api.endpoint(name).await })?;
        let found = match answer {
            Ok(found) => Some(found),
            Err(error) if code(&error) == Some("not-found") => None,
            Err(_) => return None,
        };
        let span = Span { called, answered: Some(self.common.now()) };
        let value = found.as_ref().map(|found| found.default_memory_bytes);
        self.history.record(name.to_owned(), span, RegisterAction::Read(value));
        Some(found)
    }

    fn create(&mut self, name: String) {
        let value = self.value();
        let request = EndpointRequest {
            name: name.clone(),
            default_memory_bytes: Some(value),
            ..EndpointRequest::default()
        };
        let refused = |code: &str| (code == "name-taken").then_some(RegisterAction::Occupied);
        self.change(name, RegisterAction::Create(value), refused, |api, options| {
            let request = request.clone();
            async move { api.create_endpoint(&request, &options).await }
        });
    }

    fn write(&mut self, name: String) {
        let value = self.value();
        self.put(name, value, RegisterAction::Write(value), WriteOptions::default(), |_| None);
    }

    /// A compare-and-swap: writes only if the endpoint is unchanged since it was read as `found`.
    fn replace(&mut self, name: String, found: EndpointView) {
        let (from, to) = (found.default_memory_bytes, self.value());
        let options =
            WriteOptions { if_match: Some(found.meta.modified), ..WriteOptions::default() };
        let refused =
            |code: &str| (code == "condition-failed").then_some(RegisterAction::Differs(from));
        self.put(name, to, RegisterAction::Replace { from, to }, options, refused);
    }

    fn put(
        &mut self,
        name: String,
        value: u64,
        action: RegisterAction<u64>,
        options: WriteOptions,
        refused: impl Fn(&str) -> Option<RegisterAction<u64>>,
    ) {
        let endpoint = name.clone();
        self.change(name, action, refused, |api, with_key| {
            let settings = EndpointSettings {
                default_memory_bytes: Some(value),
                ..EndpointSettings::default()
            };
            let options = WriteOptions { key: with_key.key, ..options.clone() };
            let endpoint = endpoint.clone();
            async move { api.put_endpoint(&endpoint, &settings, &options).await }
        });
    }

    /// Retries a write until its outcome is known, and records it in the history. `refused` maps
    /// the error code of a rejected write to the read of the register that this rejection implies.
    fn change<F: Future<Output = Result<EndpointView, ClientError>>>(
        &mut self,
        name: String,
        action: RegisterAction<u64>,
        refused: impl Fn(&str) -> Option<RegisterAction<u64>>,
        call: impl Fn(berth_client::Client, WriteOptions) -> F,
    ) {
        let called = self.common.now();
        let outcome = self.retry(call);
        let answered = self.common.now();
        let span = Span { called, answered: Some(answered) };
        match outcome {
            Outcome::Accepted => {
                let mut accepted =
                    self.common.accepted.lock().expect("no client panics under this lock");
                accepted.push((called, answered));
                drop(accepted);
                self.history.record(name, span, action);
            }
            Outcome::Refused(code) => {
                let observation =
                    refused(&code).unwrap_or_else(|| panic!("{action:?} of {name}: {code}"));
                self.history.record(name, span, observation);
            }
            Outcome::NotApplied => {}
            Outcome::Unknown => self.history.record(name, Span { called, answered: None }, action),
        }
    }

    fn retry<F: Future<Output = Result<EndpointView, ClientError>>>(
        &mut self,
        call: impl Fn(berth_client::Client, WriteOptions) -> F,
    ) -> Outcome {
        let key = Some(IdempotencyKey::random(&mut rand::rng()));
        let options = WriteOptions { key, ..WriteOptions::default() };
        let (started, mut in_doubt) = (wait::now(), false);
        while started.elapsed() < RETRY_TIMEOUT {
            match self.caller.request(|api| call(api, options.clone())) {
                Some(Ok(_)) => return Outcome::Accepted,
                Some(Err(error)) => match code(&error) {
                    Some("no-leader" | "too-many" | "ending" | "timed-out") => {}
                    Some("unconfirmed") => in_doubt = true,
                    Some(_) if in_doubt => return Outcome::Unknown,
                    Some(code) => return Outcome::Refused(code.to_owned()),
                    None => in_doubt |= !never_sent(&error),
                },
                None => in_doubt = true,
            }
            self.caller.next_scheduler();
            wait::pause();
        }
        if in_doubt { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Reads every endpoint in the history from the current scheduler, and records the reads.
    fn read_all(&mut self, history: &mut EndpointHistory) {
        let called = self.common.now();
        let mut found = std::collections::BTreeMap::new();
        let mut query = ListQuery { limit: Some(1000), ..ListQuery::default() };
        loop {
            // Retry, because a scheduler that already knows the leader may still be catching up on
            // the Raft log.
            let page = wait::until(READY_TIMEOUT, "a healthy scheduler responds", || {
                let page_query = query.clone();
                let answer =
                    self.caller.request(|api| async move { api.endpoints(&page_query).await });
                answer.ok_or("no answer in time")?.map_err(|error| error.to_string())
            });
            found.extend(page.items.into_iter().map(|one| (one.name, one.default_memory_bytes)));
            query.page = page.next;
            if query.page.is_none() {
                break;
            }
        }
        let span = Span { called, answered: Some(self.common.now()) };
        let names: Vec<String> = history.keys().cloned().collect();
        for name in names {
            let value = found.get(&name).copied();
            history.record(name, span, RegisterAction::Read(value));
        }
    }
}

fn code(error: &ClientError) -> Option<&str> {
    error.problem().map(|problem| problem.code.as_str())
}

/// Whether the connection failed, so that the request was never sent.
fn never_sent(error: &ClientError) -> bool {
    matches!(error, ClientError::Unreachable { source, .. } if source.is_connect())
}
