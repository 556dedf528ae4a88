//! The subcommands that need the scheduler, the node or a machine of the cell. The client-only build lacks them.

use crate::{daemon, doctor, grammar, setup, verb, verbs};
use anyhow::Result;
use berth_cli_base::logging::LogFormat;
use clap::Subcommand;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum Verb {
    Init(Box<setup::init::Arguments>),
    Join(Box<setup::join::Arguments>),
    Readdress(setup::readdress::Arguments),
    Doctor(doctor::Arguments),
    Assets(setup::assets::Arguments),
    SecretKey {
        #[command(subcommand)]
        verb: setup::secret_key::Verb,
    },
    Up(berth_local_cell::arguments::UpArguments),
    Down(berth_local_cell::arguments::DownArguments),
    /// Run a scheduler replica.
    Scheduler(daemon::Arguments),
    /// Run the node, the agent of a host.
    Node(daemon::Arguments),
    /// Run the keeper, the fencing agent of a host.
    Keeper(daemon::Arguments),
    /// Run the switch, which connects a host's container VMs.
    Switch(daemon::Arguments),
    SupportBundle(verbs::inspect::bundle::Arguments),
    Monitoring {
        #[command(subcommand)]
        verb: verbs::monitoring::Verb,
    },
    Backup(verbs::cell::backup::BackupArguments),
    Restore(verbs::cell::restore::RestoreArguments),
    Recover(verbs::cell::restore::RecoverArguments),
    Config {
        #[command(subcommand)]
        verb: ConfigVerb,
    },
    #[cfg(feature = "bench")]
    Bench {
        #[command(subcommand)]
        case: verbs::bench::Case,
    },
    #[cfg(feature = "bench")]
    Simulate {
        #[command(subcommand)]
        case: verbs::simulate::Case,
    },
    /// Run benchmarks and simulators (not included in this build).
    #[cfg(not(feature = "bench"))]
    #[command(visible_alias = "simulate")]
    Bench {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Write the man pages to a directory.
    #[command(hide = true)]
    ManPages {
        /// Output directory.
        directory: PathBuf,
    },
    /// Print the OpenAPI document of `/v1`.
    #[command(hide = true)]
    Openapi,
    /// Drain this host at shutdown (run by berth-shutdown.service).
    #[command(hide = true)]
    ShutdownHook {
        /// Flush and power off the VMs that are left. The node must have stopped.
        #[arg(long)]
        flush: bool,
        /// Configuration file of the node.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Validate a configuration file.
    ///
    /// Reads the file as the daemon would, including overrides from the environment.
    #[command(after_help = "Examples:\n  \
        berth config check --role node /etc/berth/node.toml")]
    Check {
        /// Daemon that the file configures.
        #[arg(long, value_enum)]
        role: berth_cli_base::config::Role,
        /// Configuration file (TOML).
        file: PathBuf,
        /// Override a key, as `section.key=value` (repeatable).
        #[arg(long, value_name = "KEY=VALUE")]
        set: Vec<String>,
    },
    /// Print an example configuration that documents every key.
    #[command(after_help = "Examples:\n  \
        berth config example --role node")]
    Example {
        /// Daemon that the file configures.
        #[arg(long, value_enum)]
        role: berth_cli_base::config::Role,
    },
}

impl Verb {
    /// Returns true if the subcommand writes cell state, which contains container secrets and must
    /// not be readable by other users.
    fn keeps_secrets(&self) -> bool {
        matches!(self, Verb::Scheduler(_) | Verb::Backup(_) | Verb::Restore(_) | Verb::Recover(_))
    }
}

pub fn run(command: Verb, log_format: LogFormat) -> Result<()> {
    // Daemons log their activity. Other commands print their own output and log only warnings and errors.
    let start_logging = |filter| berth_cli_base::logging::start(log_format, filter);
    if command.keeps_secrets() {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    }
    match command {
        Verb::Scheduler(arguments) => daemon::run(daemon::scheduler::run, arguments, log_format),
        Verb::Node(arguments) => daemon::run(daemon::node::run, arguments, log_format),
        Verb::Keeper(arguments) => daemon::run(daemon::keeper::run, arguments, log_format),
        Verb::Switch(arguments) => daemon::run(daemon::switch::run, arguments, log_format),
        Verb::Up(arguments) => {
            start_logging("warn")?;
            if arguments.own_session {
                daemon::create_session()?;
            }
            actix_rt::System::new().block_on(berth_local_cell::up(
                arguments,
                log_format,
                setup::assets::for_up,
            ))
        }
        Verb::Down(arguments) => {
            start_logging("warn")?;
            actix_rt::System::new().block_on(berth_local_cell::down::down(arguments))
        }
        Verb::SupportBundle(arguments) => {
            verb(start_logging("warn"), verbs::inspect::bundle::run(arguments))
        }
        Verb::Monitoring { verb: subcommand } => {
            verb(start_logging("warn"), verbs::monitoring::run(subcommand))
        }
        Verb::Openapi => {
            verbs::output::structured(verbs::output::Format::Json, &berth_api::v1::document()?)
        }
        Verb::Backup(arguments) => {
            verb(start_logging("warn"), verbs::cell::backup::backup(arguments))
        }
        Verb::Restore(arguments) => {
            start_logging("warn")?;
            verbs::cell::restore::restore(arguments)
        }
        Verb::Recover(arguments) => {
            start_logging("warn")?;
            verbs::cell::restore::recover(arguments)
        }
        Verb::Config { verb: ConfigVerb::Check { role, file, set } } => {
            role.check(&file, &set)?;
            verbs::output::line(&format!("{} is a valid {role} configuration", file.display()))
        }
        Verb::Config { verb: ConfigVerb::Example { role } } => verbs::output::text(role.example()),
        Verb::Init(arguments) => verb(start_logging("warn"), setup::init::run(*arguments)),
        Verb::Join(arguments) => verb(start_logging("warn"), setup::join::run(*arguments)),
        Verb::Doctor(arguments) => verb(start_logging("warn"), doctor::run(arguments)),
        Verb::Readdress(arguments) => verb(start_logging("warn"), setup::readdress::run(arguments)),
        Verb::SecretKey { verb } => setup::secret_key::run(verb),
        Verb::Assets(arguments) => setup::assets::run(&arguments),
        Verb::ShutdownHook { config, flush } => {
            verb(start_logging("warn"), setup::shutdown::run(&config, flush))
        }
        Verb::ManPages { directory } => setup::manual::man_pages(grammar::command(), &directory),
        #[cfg(feature = "bench")]
        Verb::Bench { case } => verb(start_logging("warn"), verbs::bench::run(case)),
        #[cfg(feature = "bench")]
        Verb::Simulate { case } => verb(start_logging("off"), verbs::simulate::run(case)),
        #[cfg(not(feature = "bench"))]
        Verb::Bench { .. } => anyhow::bail!(
            "this build has no benchmarks or simulators; `cargo build --release --package berth` \
             builds target/release/berth with them"
        ),
    }
}
