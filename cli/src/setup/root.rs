//! Root on a scheduler with the CA's key administers the cell, with a certificate that it signs for one command.

use super::{Layout, context};
use anyhow::{Result, ensure};
use berth_cli_base::clock;
use berth_cli_base::config::{self, Role, SchedulerConfig};
use berth_client::Client;
use berth_wire::pki::{Authority, UNREVOKED_MS};
use berth_wire::tls::{self, Identity, Tls};

const LIFETIME_MS: u64 = 12 * 3_600_000;

/// Fails unless this machine has a scheduler that can sign.
pub fn scheduler(layout: &Layout) -> Result<SchedulerConfig> {
    let (file, lacks) = (
        layout.config(Role::Scheduler),
        "this machine does not have the cell's certificate authority",
    );
    ensure!(file.exists(), "{lacks}; run this on a scheduler");
    let scheduler: SchedulerConfig = config::load(&file, &[])?;
    ensure!(
        Authority::exists(&scheduler.authority_path()),
        "{lacks}; run `berth ca share` on a scheduler that has it"
    );
    Ok(scheduler)
}

pub fn url(scheduler: &SchedulerConfig) -> String {
    let has_tls = scheduler.api.listener("api").is_ok_and(|it| it.tls);
    format!("http{}://{}", if has_tls { "s" } else { "" }, context::reachable(scheduler.api.listen))
}

pub fn client(scheduler: &SchedulerConfig) -> Result<Client> {
    let (directory, now) = (scheduler.authority_path(), clock::wall().0);

    let authority =
        Authority::load(&directory)?.issuing_for(0).as_of(now + LIFETIME_MS, UNREVOKED_MS);
    let name = std::env::var("SUDO_USER")
        .map_or_else(|_| "root".to_owned(), |it| crate::contexts::docker::holder_name(&it));
    // /dev/shm has room even if the disk is full.
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir_in(&directory))?;
    let files = authority.issue_files(
        &Identity::new(authority.cell(), tls::Role::Client, name),
        &[],
        folder.path(),
        "root",
    )?;
    Ok(Client::new(&[url(scheduler)], Some(&Tls::load(&files)?))?)
}
