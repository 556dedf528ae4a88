//! No command raises the allocation of a host or datastore above its capacity times the overcommit
//! ratio. If the limit was lowered below the current allocation, the excess may remain but must not
//! grow. This check trusts the fleet's totals, which `sums` verifies.

use super::Step;

pub fn check(step: &Step<'_>) -> Option<String> {
    let (before, after) = (step.before, step.after);
    let host = after.hosts().find(|host| {
        let was = before.host(host.id).map(|host| before.load_of_host(host)).unwrap_or_default();
        let (now, limit) = (after.load_of_host(host), after.limit_of_host(host));
        now.charged.cpu > limit.cpu.max(was.charged.cpu)
            || now.charged.memory > limit.memory.max(was.charged.memory)
            || now.reserved > after.reservable_on_host(host).max(was.reserved)
    });
    if let Some(host) = host {
        return Some(format!("over capacity: {}", host.id));
    }
    let datastore = after.datastores().find(|store| {
        let was = before.datastore(store.id).map(|store| store.charged).unwrap_or_default();
        store.charged > after.limit_of_datastore(store).max(was)
    });
    datastore.map(|datastore| format!("over capacity: {}", datastore.id))
}
