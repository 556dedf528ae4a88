//! Checks an endpoint's usage against its quota.
//!
//! CPU and memory count while they are charged on a host, or claimed between two runs. Disk space and the number of container
//! VMs count from creation to removal. A create therefore checks disk and count, a start checks CPU
//! and memory, and a reservation checks all four.

use super::{AdmissionRequest, LoadBasis};
use crate::fleet::Fleet;
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::rejection::QuotaKind;
use berth_model::{Bytes, EndpointId, Host, Rejection, Usage};

impl Fleet {
    /// Returns the first of the endpoint's quotas that the additional usage `more` would exceed, or
    /// `None` if all quotas allow it.
    pub fn quota_short(&self, endpoint: EndpointId, more: Usage) -> Option<PlacementRefusal> {
        let quota = &self.endpoint(endpoint)?.quota;
        let used = self.usage(endpoint);
        let check = |what, limit: Option<u64>, used: u64, needed: u64| match limit {
            Some(limit) if needed > 0 && used.saturating_add(needed) > limit => {
                Some(PlacementRefusal::QuotaExceeded { what, limit, used, needed })
            }
            Some(_) | None => None,
        };
        check(QuotaKind::Cpu, quota.cpu.map(|q| q.0), used.cpu.0, more.cpu.0)
            .or_else(|| {
                check(QuotaKind::Memory, quota.memory.map(|q| q.0), used.memory.0, more.memory.0)
            })
            .or_else(|| check(QuotaKind::Disk, quota.disk.map(|q| q.0), used.disk.0, more.disk.0))
            .or_else(|| {
                let limit = quota.containers.map(u64::from);
                check(QuotaKind::Containers, limit, used.containers.into(), more.containers.into())
            })
    }

    /// Like [`Self::quota_short`], but returns the failure as a command rejection.
    pub(in super::super) fn check_quota(
        &self,
        endpoint: EndpointId,
        more: Usage,
    ) -> Result<(), Rejection> {
        match self.quota_short(endpoint, more) {
            Some(PlacementRefusal::QuotaExceeded { what, limit, used, needed }) => {
                Err(Rejection::QuotaExceeded { what, limit, used, needed })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks `more` bytes of volume space against both the volume store's quota and the endpoint's
    /// quota.
    pub(in super::super) fn check_volume_quotas(
        &self,
        endpoint: EndpointId,
        label: &str,
        more: Bytes,
    ) -> Result<(), Rejection> {
        self.check_store_quota(endpoint, label, more)?;
        self.check_quota(endpoint, Usage { disk: more, ..Usage::default() })
    }

    pub(in super::super) fn check_store_quota(
        &self,
        endpoint: EndpointId,
        label: &str,
        more: Bytes,
    ) -> Result<(), Rejection> {
        let quota = self.volume_store(endpoint, label).and_then(|store| store.quota);
        let used = self.volume_store_usage(endpoint, label);
        if let Some(quota) = quota.filter(|quota| used + more > *quota) {
            let (what, limit) = (QuotaKind::VolumeStore, quota.0);
            return Err(Rejection::QuotaExceeded { what, limit, used: used.0, needed: more.0 });
        }
        Ok(())
    }
}

pub(super) fn quota(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let charge = match request.load {
        LoadBasis::Ever => return Ok(()),
        LoadBasis::Now => request.demand.charge(host.facts.vm_overhead),
    };
    let mut more = Usage { cpu: charge.cpu, memory: charge.memory, ..Usage::default() };
    if request.is_new() {
        more.disk = request.demand.disk_total();
        more.containers = 1;
    }
    fleet.quota_short(request.endpoint, more).map_or(Ok(()), Err)
}
