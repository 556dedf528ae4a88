//! Sends placement requests to a scheduler from clients that each wait for their response.
//!
//! Guarantees: requests are built before the clock starts. Reservation IDs are derived from the
//! placement numbers, so that the reservations can be released later. Does not: retry; refusals and
//! failures are reported.

use super::load::Load;
use super::{COMMAND_DEADLINE, ENDPOINT};
use crate::clock::{self, milliseconds};
use crate::mix::Mix;
use berth_model::command::{CommandBody, Principal};
use berth_model::{EndpointId, PlacementSpec, RequestId, ReservationId};
use berth_scheduler::{PlaceRequest, SubmitError};
use berth_scheduler_core::planner::placing::{PlaceItemRequest, PlaceMode};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of reservations in one `Release` command.
const RELEASE_BATCH: usize = 1000;

/// A range of placement numbers, with the batch size and concurrency for requesting them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wave {
    pub from: u32,
    pub to: u32,
    /// Number of placements per request.
    pub batch: u32,
    /// Number of concurrent requests.
    pub in_flight: u32,
}

/// The results of requesting one range of placements.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WaveResults {
    /// Latency of each request.
    pub each_ms: Vec<f64>,
    /// Time from the first request to the last response.
    pub seconds: f64,
    pub placed: u64,
    pub refused: u64,
    /// Number of failed requests, by error message.
    pub failed: BTreeMap<String, u64>,
}

impl Load {
    pub async fn place(&self, wave: Wave) -> WaveResults {
        let requests = self.requests(wave);
        let results = RefCell::new(WaveResults::default());
        let clients = usize::try_from(wave.in_flight.max(1)).unwrap_or(1);
        let started = clock::now();
        stream::iter(requests)
            .for_each_concurrent(clients, |request| async {
                let sent_at = clock::now();
                let answer = self.scheduler.place(request).await;
                let mut results = results.borrow_mut();
                match answer {
                    Ok(answer) => {
                        results.each_ms.push(milliseconds(sent_at.elapsed()));
                        let placed = answer.items.iter().filter(|item| item.is_ok()).count() as u64;
                        results.placed += placed;
                        results.refused += answer.items.len() as u64 - placed;
                    }
                    Err(error) => *results.failed.entry(error.to_string()).or_default() += 1,
                }
            })
            .await;
        let mut results = results.into_inner();
        results.seconds = started.elapsed().as_secs_f64();
        results
    }

    fn requests(&self, wave: Wave) -> Vec<PlaceRequest> {
        let (mix, endpoint) = (Mix::synthetic(), self.endpoint());
        let numbers: Vec<u32> = (wave.from..wave.to).collect();
        let batches = numbers.chunks(usize::try_from(wave.batch.max(1)).unwrap_or(1));
        batches.map(|numbers| self.request(&mix, endpoint, numbers, wave.batch)).collect()
    }

    fn request(
        &self,
        mix: &Mix,
        endpoint: EndpointId,
        numbers: &[u32],
        batch: u32,
    ) -> PlaceRequest {
        let mut positions: BTreeMap<*const PlacementSpec, u32> = BTreeMap::new();
        let mut specs = Vec::new();
        let items = numbers.iter().map(|number| {
            let spec = mix.spec(u64::from(*number));
            let position = *positions.entry(Arc::as_ptr(&spec)).or_insert_with(|| {
                specs.push(spec);
                u32::try_from(specs.len() - 1).unwrap_or(u32::MAX)
            });
            PlaceItemRequest { wish: position, endpoint, id: self.reservation_id(*number, batch) }
        });
        let items = items.collect();
        PlaceRequest {
            principal: Principal::Local,
            request_id: RequestId::random(&mut rand::rng()),
            traceparent: None,
            deadline: COMMAND_DEADLINE,
            wishes: specs,
            items,
            gang: None,
            mode: PlaceMode::Hold { hold_ms: None },
            wait: None,
            explain_hosts: 0,
        }
    }

    /// Derives a reservation ID in the same way as the API: random bytes per request, plus a
    /// counter within the request.
    fn reservation_id(&self, number: u32, batch: u32) -> ReservationId {
        let request = u64::from(number / batch.max(1)) << 32;
        let mut bytes = [0; 16];
        StdRng::seed_from_u64(self.options.seed ^ request).fill_bytes(&mut bytes);
        ReservationId::of_request(&bytes, number).once()
    }

    /// Releases the reservations of a range of placements.
    pub async fn release(&self, wave: Wave) -> Result<(), String> {
        let ids: Vec<ReservationId> =
            (wave.from..wave.to).map(|number| self.reservation_id(number, wave.batch)).collect();
        for ids in ids.chunks(RELEASE_BATCH) {
            self.submit(CommandBody::Release { ids: ids.to_vec() }).await?;
        }
        Ok(())
    }

    /// Registers the hosts in the fleet without opening sessions for them.
    pub async fn register_hosts(&self) -> Result<(), String> {
        const AT_ONCE: usize = 256;
        let hosts: Vec<_> = self.synthetic.hosts().collect();
        stream::iter(hosts)
            .map(|(host, facts)| {
                let body = CommandBody::HostSeen { host, facts: Box::new(facts) };
                self.submit_as(Principal::Node(host), EndpointId::SYSTEM, body)
            })
            .buffer_unordered(AT_ONCE)
            .try_for_each(|()| std::future::ready(Ok(())))
            .await
    }

    pub(super) fn endpoint(&self) -> EndpointId {
        let fleets = self.scheduler.watch();
        let endpoint = fleets.borrow().endpoint_named(ENDPOINT).map(|endpoint| endpoint.id);
        endpoint.unwrap_or(EndpointId::SYSTEM)
    }

    pub(super) async fn submit_as(
        &self,
        principal: Principal,
        endpoint: EndpointId,
        body: CommandBody,
    ) -> Result<(), String> {
        let request = berth_scheduler::Request {
            principal,
            endpoint,
            key: None,
            request_id: RequestId::random(&mut rand::rng()),
            traceparent: None,
            deadline: COMMAND_DEADLINE,
            condition: None,
            body,
        };
        let submitted: Result<_, SubmitError> = self.scheduler.submit(request).await;
        submitted.map(|_| ()).map_err(|error| error.to_string())
    }
}
