//! The clients that watch a cell: Prometheus, and one open console.

use super::super::super::PlaceError;
use super::super::super::phases::quantiles;
use super::super::client::{Client, send};
use super::super::servers::Servers;
use super::LATENCIES;
use crate::clock::{self, milliseconds};
use crate::report::BenchReport;
use reqwest::Method;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;

const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// Interval at which the console repeats its requests while events arrive.
const CONSOLE_INTERVAL: Duration = Duration::from_millis(500);
const CONSOLE_PATHS: &[&str] = &["/v1/overview", "/v1/container-vms?sort=name&limit=50"];

/// The milliseconds that each successful request took, and the errors of the others.
type Samples = Rc<RefCell<Vec<Result<f64, PlaceError>>>>;

/// Dropping this stops the clients.
pub struct Observers {
    scrapes: Samples,
    pages: Samples,
    _tasks: JoinSet<()>,
}

impl Observers {
    pub fn start(servers: &Servers) -> Result<Observers, PlaceError> {
        let (scrapes, pages, mut tasks) = (Samples::default(), Samples::default(), JoinSet::new());
        for address in servers.addresses() {
            let client = Client::new(address)?;
            tasks.spawn_local(poll(client, &["/metrics"], SCRAPE_INTERVAL, Rc::clone(&scrapes)));
        }
        let [console, _] = servers.first()?;
        tasks.spawn_local(poll(
            Client::new(console)?,
            CONSOLE_PATHS,
            CONSOLE_INTERVAL,
            Rc::clone(&pages),
        ));
        tasks.spawn_local(follow_events(console));
        Ok(Observers { scrapes, pages, _tasks: tasks })
    }

    /// Reports the requests since the last report.
    pub fn report(&self, report: &mut BenchReport, phase: &str) {
        for (name, samples) in [("scrape", &self.scrapes), ("console", &self.pages)] {
            let case = format!("{name} under {phase}");
            let times = samples.take().into_iter().collect::<Result<Vec<f64>, PlaceError>>();
            quantiles(report, &case, LATENCIES, times.as_deref().unwrap_or_default());
            let outcome = times.map(|times| format!("{} requests", times.len()));
            report.check(&case, "every_request_succeeded", outcome.map_err(|it| it.to_string()));
        }
    }
}

async fn poll(
    client: Client,
    paths: &'static [&'static str],
    interval: Duration,
    samples: Samples,
) {
    loop {
        for path in paths {
            let started = clock::now();
            let outcome = send(client.request(Method::GET, path)).await;
            samples.borrow_mut().push(outcome.map(|_| milliseconds(started.elapsed())));
        }
        tokio::time::sleep(interval).await;
    }
}

/// Reads the stream of events, and reconnects as the console does.
async fn follow_events(address: SocketAddr) {
    let Ok(client) = Client::new(address) else { return };
    loop {
        let request = client
            .request(Method::GET, "/v1/events?consistency=stale")
            .header("Accept", "text/event-stream");
        if let Ok(mut events) = request.send().await {
            while let Ok(Some(_)) = events.chunk().await {}
        }
        tokio::time::sleep(CONSOLE_INTERVAL).await;
    }
}
