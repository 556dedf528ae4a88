//! The Azure trace: the VM requests of one public cloud region, with arrival times and lifetimes.
//!
//! Columns: `arrive_s, batch, vcpu, mem_gib, life_lo_s, life_hi_s, censored`. A batch is a set of
//! simultaneous requests from one tenant. The lifetime is given as a range of seconds. A censored
//! VM was still alive when the observation ended.
//!
//! Interpretation: a VM's lifetime is the middle of its range. A censored VM never ends.

use super::TraceError;
use super::columns::{Row, Table};
use berth_model::{Bytes, Demand, MilliCpus, Resources};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::Path;

#[derive(Clone, Debug)]
pub struct Azure {
    /// The requests in arrival order.
    pub requests: Vec<Request>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub arrives: u64,
    pub batch: u64,
    pub size: Resources,
    /// Lifetime in seconds. `None` if the VM never ends.
    pub lives: Option<u64>,
}

/// The arrival or departure of a VM, with the index of the VM's request in the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Leaves(usize),
    Arrives(usize),
}

const COLUMNS: [&str; 7] =
    ["arrive_s", "batch", "vcpu", "mem_gib", "life_lo_s", "life_hi_s", "censored"];

impl Azure {
    pub fn read(path: &Path) -> Result<Azure, TraceError> {
        let mut requests = Table::open(path, &COLUMNS)?.rows(|row| Request::read(&row))?;
        requests.sort_by_key(|request| request.arrives);
        Ok(Azure { requests })
    }

    /// Returns the arrivals and departures in time order. At equal times, departures precede
    /// arrivals. A VM with a lifetime of zero departs before the next arrival.
    pub fn events(&self) -> Vec<Event> {
        let mut events = Vec::with_capacity(self.requests.len() * 2);
        let mut ends = BinaryHeap::new();
        for (position, request) in self.requests.iter().enumerate() {
            while let Some(Reverse((at, leaving))) = ends.peek().copied()
                && at <= request.arrives
            {
                ends.pop();
                events.push(Event::Leaves(leaving));
            }
            events.push(Event::Arrives(position));
            if let Some(lives) = request.lives {
                ends.push(Reverse((request.arrives.saturating_add(lives), position)));
            }
        }
        // Departures after the last arrival are omitted, because they affect no placement.
        events
    }

    /// Replays the first `count` requests, and returns the requests whose VMs are still alive when
    /// the last of them arrives, in arrival order.
    pub fn alive_after(&self, count: usize) -> Vec<Request> {
        let first = &self.requests[..count.min(self.requests.len())];
        let Some(last) = first.last() else { return Vec::new() };
        let alive = |request: &&Request| {
            request.lives.is_none_or(|lives| request.arrives.saturating_add(lives) > last.arrives)
        };
        first.iter().filter(alive).copied().collect()
    }
}

impl Request {
    fn read(row: &Row<'_>) -> Result<Request, TraceError> {
        let cpus: u32 = row.number(2)?;
        let (least, most): (u64, u64) = (row.number(4)?, row.number(5)?);
        let lives = match row.number::<u8>(6) {
            Ok(0) => Some(least.midpoint(most)),
            Ok(1) => None,
            _ => return Err(row.invalid_value(6, "0 or 1")),
        };
        Ok(Request {
            arrives: row.number(0)?,
            batch: row.number(1)?,
            size: Resources { cpu: MilliCpus::whole(cpus.into()), memory: row.gib(3)? },
            lives,
        })
    }

    pub fn demand(&self) -> Demand {
        demand(self.size)
    }
}

/// Returns the demand of a VM of exactly this size, without rounding its memory up to one of
/// berth's standard VM memory sizes.
pub fn demand(size: Resources) -> Demand {
    let memory = Bytes(size.memory.0.max(1));
    Demand { cpu: size.cpu, memory, machine_memory: Some(memory), ..Demand::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::{Trace, generated};

    #[test]
    fn generated_azure_trace_round_trips() {
        let written = generated::azure(1);
        let Trace::Azure(azure) = written.source.read().unwrap() else {
            panic!("expected an Azure trace")
        };
        assert_eq!(azure.requests.len(), 200);
        assert_eq!(azure.requests, written.records.requests);
        for lives in [None, Some(0), Some(550)] {
            assert!(azure.requests.iter().any(|request| request.lives == lives), "{lives:?}");
        }
    }

    #[test]
    fn each_vm_arrives_once_and_departs_only_after_arrival() {
        let azure = generated::azure(1).records;
        let events = azure.events();
        let mut here = vec![false; azure.requests.len()];
        for event in &events {
            match event {
                Event::Arrives(position) => here[*position] = true,
                Event::Leaves(position) => assert!(std::mem::take(&mut here[*position])),
            }
        }
        let arrivals = events.iter().filter(|event| matches!(event, Event::Arrives(_))).count();
        assert_eq!(arrivals, azure.requests.len());
    }

    #[test]
    fn list_of_alive_vms_excludes_vms_that_have_ended() {
        let one = |arrives, lives| Request {
            arrives,
            batch: 0,
            size: Resources { cpu: MilliCpus(1000), memory: Bytes::gib(1) },
            lives,
        };
        let azure =
            Azure { requests: vec![one(0, Some(5)), one(0, Some(6)), one(5, None), one(9, None)] };
        let alive: Vec<_> = azure.alive_after(3).iter().map(|request| request.lives).collect();
        assert_eq!(alive, [Some(6), None]);
        let gone = azure.events().iter().filter(|event| matches!(event, Event::Leaves(_))).count();
        assert_eq!(gone, 2);
    }
}
