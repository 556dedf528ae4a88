//! Linearizable reads. All reads that arrive before a turn of the loop share one read index.
//!
//! ```text
//!   arrived ──one request per turn──► asked ──leader confirmed──► confirmed ──applied here──► done
//!      ▲                                │ no answer in time
//!      └────────────────────────────────┘
//! ```
//!
//! Messages can be lost, and raft-rs silently drops a request until the leader has committed an
//! entry in its own term. An unanswered request is therefore retried after [`RETRY_TICKS_MIN`]
//! ticks, or after a longer timeout if responses are slow. This module does no IO.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::handle::ReadError;

/// Maximum number of read index requests in flight. Further reads wait and share the next request.
const REQUESTS_MAX: usize = 16;
/// Lower and upper bound of the adaptive timeout of a read index request, in ticks.
const RETRY_TICKS_MIN: u32 = 4;
const RETRY_TICKS_MAX: u32 = 64;

/// A pending read.
pub(crate) struct PendingRead<R> {
    pub(crate) deadline: Instant,
    pub(crate) reply: R,
}

/// A read index request in flight.
struct ReadIndexRequest<R> {
    reads: Vec<PendingRead<R>>,
    age_ticks: u32,
}

/// The outcome of a read.
pub(crate) type ReadAnswer = Result<u64, ReadError>;

pub(crate) struct Reads<R> {
    limit: usize,
    count: usize,
    /// Prefix of the context bytes that identify each read index request to raft-rs. It makes them
    /// unique across replicas and restarts.
    prefix: [u8; 16],
    next: u64,
    /// Current timeout of a read index request, in ticks.
    timeout_ticks: u32,
    arrived: Vec<PendingRead<R>>,
    asked: BTreeMap<u64, ReadIndexRequest<R>>,
    confirmed: BTreeMap<u64, Vec<PendingRead<R>>>,
}

impl<R> Reads<R> {
    pub(crate) fn new(limit: usize, id: u64, nonce: u64) -> Self {
        let mut prefix = [0; 16];
        prefix[..8].copy_from_slice(&id.to_le_bytes());
        prefix[8..].copy_from_slice(&nonce.to_le_bytes());
        Self {
            limit,
            count: 0,
            prefix,
            next: 0,
            timeout_ticks: RETRY_TICKS_MIN,
            arrived: Vec::new(),
            asked: BTreeMap::new(),
            confirmed: BTreeMap::new(),
        }
    }

    /// Queues a read. Returns a `Full` response if the limit is reached.
    pub(crate) fn submit(&mut self, read: PendingRead<R>) -> Option<(R, ReadAnswer)> {
        if self.count >= self.limit {
            return Some((read.reply, Err(ReadError::Full)));
        }
        self.count += 1;
        self.arrived.push(read);
        None
    }

    /// Starts a read index request for the queued reads and returns its context. Returns `None` if
    /// no read is queued or too many requests are in flight.
    pub(crate) fn start_request(&mut self) -> Option<Vec<u8>> {
        if self.arrived.is_empty() || self.asked.len() >= REQUESTS_MAX {
            return None;
        }
        let number = self.next;
        self.next += 1;
        let reads = std::mem::take(&mut self.arrived);
        self.asked.insert(number, ReadIndexRequest { reads, age_ticks: 0 });
        let mut context = self.prefix.to_vec();
        context.extend_from_slice(&number.to_le_bytes());
        Some(context)
    }

    /// Records the leader's response to the request with `context`. Returns the reads whose index
    /// is already applied.
    pub(crate) fn confirmed(
        &mut self,
        context: &[u8],
        index: u64,
        applied: u64,
    ) -> Vec<(R, ReadAnswer)> {
        let Some(number) = self.number(context) else { return Vec::new() };
        // Ignore a response to a read index request that timed out, because that request's reads
        // were requeued for a new request.
        let Some(asked) = self.asked.remove(&number) else { return Vec::new() };
        self.timeout_ticks = (2 * asked.age_ticks).clamp(RETRY_TICKS_MIN, RETRY_TICKS_MAX);
        self.confirmed.entry(index).or_default().extend(asked.reads);
        self.applied(applied)
    }

    /// Removes and returns the reads that can be answered: the leader has confirmed their read
    /// index, and that index is at most `applied`.
    pub(crate) fn applied(&mut self, applied: u64) -> Vec<(R, ReadAnswer)> {
        let mut out = Vec::new();
        while let Some(first) = self.confirmed.first_entry() {
            if *first.key() > applied {
                break;
            }
            let index = *first.key();
            out.extend(first.remove().into_iter().map(|read| (read.reply, Ok(index))));
        }
        self.count -= out.len();
        out
    }

    /// Requeues the reads of timed-out requests, and fails reads whose deadline has passed.
    pub(crate) fn tick(&mut self, now: Instant) -> Vec<(R, ReadAnswer)> {
        let mut out = Vec::new();
        let mut timed_out = Vec::new();
        for (number, asked) in &mut self.asked {
            asked.age_ticks += 1;
            if asked.age_ticks >= self.timeout_ticks {
                timed_out.push(*number);
            }
        }
        if !timed_out.is_empty() {
            self.timeout_ticks = (2 * self.timeout_ticks).min(RETRY_TICKS_MAX);
        }
        for number in timed_out {
            if let Some(asked) = self.asked.remove(&number) {
                self.arrived.extend(asked.reads);
            }
        }
        expire(&mut self.arrived, now, &mut out);
        for reads in self.confirmed.values_mut() {
            expire(reads, now, &mut out);
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        self.count -= out.len();
        out
    }

    /// Fails all pending reads with `Stopped` at shutdown.
    pub(crate) fn stop(&mut self) -> Vec<(R, ReadAnswer)> {
        let mut reads = std::mem::take(&mut self.arrived);
        reads.extend(std::mem::take(&mut self.asked).into_values().flat_map(|asked| asked.reads));
        reads.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        self.count = 0;
        reads.into_iter().map(|read| (read.reply, Err(ReadError::Stopped))).collect()
    }

    fn number(&self, context: &[u8]) -> Option<u64> {
        let number = context.strip_prefix(&self.prefix[..])?;
        Some(u64::from_le_bytes(number.try_into().ok()?))
    }
}

fn expire<R>(reads: &mut Vec<PendingRead<R>>, now: Instant, out: &mut Vec<(R, ReadAnswer)>) {
    if reads.iter().any(|read| read.deadline <= now) {
        for read in std::mem::take(reads) {
            if read.deadline <= now {
                out.push((read.reply, Err(ReadError::NoLeader)));
            } else {
                reads.push(read);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
    use std::time::Duration;

    fn reads() -> Reads<u32> {
        Reads::new(10, 1, 7)
    }

    fn read(reply: u32) -> PendingRead<u32> {
        PendingRead { deadline: clock::now() + Duration::from_secs(60), reply }
    }

    #[test]
    fn reads_in_one_loop_iteration_share_one_read_index_request() {
        let mut reads = reads();
        reads.submit(read(1));
        reads.submit(read(2));
        let context = reads.start_request().unwrap();
        assert_eq!(reads.start_request(), None);
        assert_eq!(reads.confirmed(&context, 5, 5), [(1, Ok(5)), (2, Ok(5))]);
    }

    #[test]
    fn read_waits_until_index_is_applied_locally() {
        let mut reads = reads();
        reads.submit(read(1));
        let context = reads.start_request().unwrap();
        assert_eq!(reads.confirmed(&context, 5, 4), []);
        assert_eq!(reads.applied(5), [(1, Ok(5))]);
    }

    #[test]
    fn unanswered_request_is_retried_and_late_answer_ignored() {
        let mut reads = reads();
        reads.submit(read(1));
        let first = reads.start_request().unwrap();
        for _ in 0..RETRY_TICKS_MIN {
            assert_eq!(reads.tick(clock::now()), []);
        }
        let second = reads.start_request().unwrap();
        assert_ne!(first, second);
        assert_eq!(reads.confirmed(&first, 5, 9), []);
        assert_eq!(reads.confirmed(&second, 6, 9), [(1, Ok(6))]);
    }

    /// Models a follower with a slow disk, which always responds late to the leader.
    #[test]
    fn request_timeout_adapts_to_consistently_slow_answers() {
        let mut reads = reads();
        reads.submit(read(1));
        let delay_ticks = 5 * RETRY_TICKS_MIN;
        let mut asked: Vec<(u32, Vec<u8>)> = Vec::new();
        let answered = (0..20 * delay_ticks).find(|tick| {
            asked.extend(reads.start_request().map(|context| (*tick, context)));
            assert_eq!(reads.tick(clock::now()), []);
            let due = asked.iter().find(|(at, _)| at + delay_ticks == *tick);
            due.is_some_and(|(_, context)| !reads.confirmed(context, 5, 9).is_empty())
        });
        assert!(answered.is_some(), "every read request timed out before its response");
        // The adaptive timeout of read index requests has grown past the response delay, so a new
        // read now succeeds without a retry.
        reads.submit(read(2));
        let context = reads.start_request().unwrap();
        (0..delay_ticks).for_each(|_| assert_eq!(reads.tick(clock::now()), []));
        assert_eq!(reads.confirmed(&context, 6, 9), [(2, Ok(6))]);
    }

    #[test]
    fn read_index_responses_for_other_replica_or_earlier_process_are_ignored() {
        let mut reads = reads();
        reads.submit(read(1));
        reads.start_request().unwrap();
        for mut other in [Reads::<u32>::new(10, 2, 7), Reads::new(10, 1, 8)] {
            other.submit(read(2));
            let context = other.start_request().unwrap();
            assert_eq!(reads.confirmed(&context, 5, 9), []);
        }
    }

    #[test]
    fn reads_expire_at_deadline_and_queue_is_bounded() {
        let mut reads = reads();
        let now = clock::now();
        for reply in 0..10 {
            assert!(reads.submit(PendingRead { deadline: now, reply }).is_none());
        }
        assert_eq!(reads.submit(read(10)), Some((10, Err(ReadError::Full))));
        assert_eq!(reads.tick(now).len(), 10);
        assert!(reads.submit(read(11)).is_none());
    }
}
