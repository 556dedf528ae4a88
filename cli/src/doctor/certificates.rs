//! Checks of this machine's certificates.

use super::{DoctorFinding, Machine, failure, ok, warning};
use crate::daemon::renewal::{DAYS_BEFORE, days_left};
use berth_cli_base::{clock, units};
use berth_model::self_check::AUTHORITY_WARNING_MS;
use berth_wire::tls::Tls;

const CHECK: &str = "certificates";

pub fn check(machine: &Machine) -> Vec<DoctorFinding> {
    let scheduler = machine.scheduler.as_ref().map(|it| ("scheduler", it.tls.files()));
    let node = machine.node.as_ref().map(|it| ("node", it.tls.files()));
    let finding = |(role, files)| match Tls::load(&files)
        .map(|it| (days_left(&it), it.authority_expires_at_ms()))
    {
        Ok((_, end)) if end < clock::wall().0 + AUTHORITY_WARNING_MS => warning(
            CHECK,
            format!("the {role}'s CA expires at {}", units::time(end)),
            "replace it with `berth ca rotate`",
        ),
        // A certificate is due for renewal `DAYS_BEFORE` days before it expires. Renewal runs only
        // hourly, so wait one more day before warning.
        Ok((days, _)) if days + 1 >= DAYS_BEFORE => {
            ok(CHECK, format!("the {role}'s certificate is valid for {days} days"))
        }
        Ok((days, _)) => warning(
            CHECK,
            format!("the {role}'s certificate expires in {days} days"),
            format!(
                "see `journalctl -u berth-{role}` for the renewal error; one scheduler needs \
                 `join.authority`"
            ),
        ),
        Err(error) => failure(
            CHECK,
            error.to_string(),
            "check the clock; to replace a certificate, see docs/certificates.md",
        ),
    };
    scheduler.into_iter().chain(node).map(finding).collect()
}
