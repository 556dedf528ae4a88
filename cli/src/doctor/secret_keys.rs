//! Checks the file with the scheduler's keys for secrets.

use super::{DoctorFinding, failure, ok, warning};
use berth_cli_base::config::SchedulerConfig;
use berth_scheduler::secret_keys::KeyError;
use std::os::unix::fs::MetadataExt as _;

const CHECK: &str = "secret keys";

pub fn check(scheduler: &SchedulerConfig) -> DoctorFinding {
    let path = scheduler.secret_keys_path();
    let is_loose = path.metadata().is_ok_and(|found| found.mode() & 0o077 != 0);
    let path = path.display();
    match scheduler.key_file().read() {
        Ok(_) if is_loose => {
            warning(CHECK, format!("other users can access {path}"), format!("chmod 600 {path}"))
        }
        Ok(keys) => ok(CHECK, format!("{path} has {}", keys.fingerprints().join(", "))),
        Err(KeyError::NoKey) => warning(
            CHECK,
            format!("{path} has no key, so this scheduler cannot serve secrets"),
            "copy the file from another scheduler, or run `berth secret-key new` if none has it",
        ),
        Err(error) => failure(CHECK, error.to_string(), format!("restore {path} from its backup")),
    }
}
