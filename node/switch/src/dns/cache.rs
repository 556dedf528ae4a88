//! A cache of forwarded DNS responses that honours their TTLs.

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

const ANSWERS_MAX: usize = 10_000;
/// Size limit of a cached query or response. Larger messages are rare and not worth the memory.
const BYTES_MAX: usize = 4096;

/// The cache key: the query without its message id, and the servers it goes to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DnsCacheKey {
    servers: Vec<IpAddr>,
    query: Vec<u8>,
}

#[derive(Default)]
pub struct DnsCache {
    answers: BTreeMap<DnsCacheKey, CachedResponse>,
}

struct CachedResponse {
    message: Message,
    cached_at: Instant,
    expires_at: Instant,
}

impl DnsCacheKey {
    pub fn new(servers: &[IpAddr], query: &[u8]) -> DnsCacheKey {
        let query = query.get(2..).unwrap_or_default().to_vec();
        DnsCacheKey { servers: servers.to_vec(), query }
    }
}

impl DnsCache {
    /// Returns the cached response, with its TTLs reduced by its age.
    pub fn find(&self, key: &DnsCacheKey) -> Option<Vec<u8>> {
        let cached = self.answers.get(key).filter(|cached| cached.expires_at > Instant::now())?;
        let age = u32::try_from(cached.cached_at.elapsed().as_secs()).unwrap_or(u32::MAX);
        let mut message = cached.message.clone();
        let Message { answers, authorities, additionals, .. } = &mut message;
        for record in answers.iter_mut().chain(authorities).chain(additionals) {
            record.decrement_ttl(age);
        }
        message.to_vec().ok()
    }

    pub fn insert(&mut self, key: DnsCacheKey, answer: &[u8]) {
        if key.query.len().max(answer.len()) > BYTES_MAX {
            return;
        }
        let Ok(message) = Message::from_vec(answer) else { return };
        let Some(ttl) = ttl(&message).filter(|ttl| *ttl > 0) else { return };
        let now = Instant::now();
        if self.answers.len() >= ANSWERS_MAX {
            self.answers.retain(|_, cached| cached.expires_at > now);
        }
        if self.answers.len() >= ANSWERS_MAX {
            // Clearing the full cache is cheaper than LRU tracking, and the responses can be
            // fetched from the name servers again.
            self.answers.clear();
        }
        let expires_at = now + Duration::from_secs(ttl.into());
        self.answers.insert(key, CachedResponse { message, cached_at: now, expires_at });
    }
}

/// Returns the smallest TTL of the message's records, or `None` if it must not be cached.
fn ttl(message: &Message) -> Option<u32> {
    let definite =
        matches!(message.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    if !definite || message.metadata.truncation {
        return None;
    }
    let records = message.answers.iter().chain(&message.authorities).chain(&message.additionals);
    // The SOA record's minimum field limits the TTL of a negative response.
    let ttl = |record: &Record| {
        if let RData::SOA(zone) = &record.data { record.ttl.min(zone.minimum) } else { record.ttl }
    };
    records.map(ttl).min()
}
