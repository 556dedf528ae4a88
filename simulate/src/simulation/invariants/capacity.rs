//! No command raises what a host or datastore holds above its capacity times overcommit. Where that was
//! lowered, what is held above it stays, and becomes no more. The sums that are believed here are held
//! against their parts by `sums`.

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
