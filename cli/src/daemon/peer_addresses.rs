//! Stores the last known Raft address of each scheduler. The log has only the addresses as of the last change of members.

use berth_node_base::files::{found, write_durably};
use berth_scheduler::Scheduler;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILE: &str = "addresses-1.json";
const RETRY: Duration = Duration::from_secs(10);

type Addresses = BTreeMap<u64, SocketAddr>;

pub fn load(data: &Path) -> Addresses {
    let read = || {
        io::Result::Ok(
            found(std::fs::read(data.join(FILE)))?
                .map(|it| serde_json::from_slice(&it))
                .transpose()?,
        )
    };
    let read = read().inspect_err(
        |error| tracing::warn!(%error, "cannot read {FILE}; using the addresses in the log"),
    );
    read.ok().flatten().unwrap_or_default()
}

pub fn store(data: &Path, all: &Addresses) -> io::Result<()> {
    write_durably(&data.join(FILE), &serde_json::to_vec(all)?)
}

pub async fn keep(data: PathBuf, scheduler: Scheduler) {
    let (mut members, mut stored) = (scheduler.members(), load(&data));
    loop {
        let (data, all) = (data.clone(), members.borrow_and_update().addresses.clone());
        if all != stored {
            match tokio::task::spawn_blocking(move || store(&data, &all).map(|()| all)).await {
                Ok(Ok(all)) => stored = all,
                Ok(Err(error)) => tracing::warn!(%error, "cannot write {FILE}; retrying"),
                Err(_) => return,
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(RETRY, members.changed()).await {
            return;
        }
    }
}
