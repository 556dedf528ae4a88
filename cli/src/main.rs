//! The `berth` binary: parses the command line and runs one subcommand.
//!
//! Subcommands start the daemons, set up and check machines, run a local cell, and call `/v1`.
//! Scheduling decisions are made in other crates. `cli/client` builds the same sources without `cfg(server)`.

mod contexts;
#[cfg(server)]
mod daemon;
#[cfg(server)]
mod doctor;
mod grammar;
mod help;
mod project;
#[cfg(server)]
mod server;
#[cfg(server)]
mod setup;
mod verbs;

use anyhow::Result;
use berth_cli_base::logging::LogFormat;
use clap::{Parser, Subcommand};
use std::process::ExitCode;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Run each container as a virtual machine, across clusters of hosts.
#[derive(Debug, Parser)]
#[command(name = "berth", version, propagate_version = true)]
struct Arguments {
    /// Format of the logs on stderr. BERTH_LOG sets the filter, in RUST_LOG syntax.
    #[arg(long, global = true, value_enum, default_value = "text")]
    log_format: LogFormat,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    #[cfg(server)]
    #[command(flatten)]
    Server(server::Verb),
    Login(contexts::login::Arguments),
    Context {
        #[command(subcommand)]
        verb: contexts::Verb,
    },
    Status(verbs::inspect::status::Arguments),
    Get(Box<verbs::get::Arguments>),
    Describe(verbs::inspect::describe::Arguments),
    Ui(verbs::inspect::ui::Arguments),
    Explain(Box<verbs::placement::explain::Arguments>),
    Run(Box<verbs::container::run::Arguments>),
    Logs(verbs::container::logs::Arguments),
    Exec(verbs::container::exec::Arguments),
    Create(Box<verbs::container::create::Arguments>),
    Start(verbs::container::change::StartArguments),
    Stop(verbs::container::change::StopArguments),
    /// Stop container VMs, and start them again.
    #[command(long_about = None, after_help = "Examples:\n  berth restart web")]
    Restart(verbs::container::change::StopArguments),
    Delete(verbs::container::change::DeleteArguments),
    Image {
        #[command(subcommand)]
        verb: verbs::delete::ImageVerb,
    },
    EndpointNetwork {
        #[command(subcommand)]
        verb: verbs::delete::EndpointNetworkVerb,
    },
    Migrate(verbs::mobility::Arguments),
    Unpin(verbs::container::change::UnpinArguments),
    Balance(verbs::mobility::balance::Arguments),
    Place(Box<verbs::placement::place::Arguments>),
    Release(verbs::placement::place::ReleaseArguments),
    Extend(verbs::placement::place::ExtendArguments),
    Rule {
        #[command(subcommand)]
        verb: verbs::placement::rule::Verb,
    },
    Policy {
        #[command(subcommand)]
        verb: verbs::cluster::policy::Verb,
    },
    Ha {
        #[command(subcommand)]
        verb: verbs::cluster::ha::Verb,
    },
    Incident {
        #[command(subcommand)]
        verb: verbs::cluster::incident::Verb,
    },
    Capacity(Box<verbs::placement::capacity::CapacityArguments>),
    WhatIf {
        #[command(subcommand)]
        question: verbs::placement::capacity::WhatIf,
    },
    Service {
        #[command(subcommand)]
        verb: verbs::service::Verb,
    },
    Secret {
        #[command(subcommand)]
        verb: verbs::secret::Verb,
    },
    Apply(verbs::settings::ApplyArguments),
    Export(verbs::settings::ExportArguments),
    Events(verbs::events::Arguments),
    Audit(verbs::audit::Arguments),
    Risk {
        #[command(subcommand)]
        verb: verbs::inspect::risks::Verb,
    },
    Hold {
        #[command(subcommand)]
        verb: verbs::cell::hold::Verb,
    },
    ReplacedDisk {
        #[command(subcommand)]
        verb: verbs::volume::replaced::Verb,
    },
    Maintenance(verbs::cluster::operate::MaintenanceArguments),
    Host {
        #[command(subcommand)]
        verb: verbs::cluster::operate::HostVerb,
    },
    Cluster {
        #[command(subcommand)]
        verb: verbs::cluster::operate::ClusterVerb,
    },
    Datastore {
        #[command(subcommand)]
        verb: verbs::cluster::operate::DatastoreVerb,
    },
    Volume {
        #[command(subcommand)]
        verb: verbs::volume::Verb,
    },
    Files {
        #[command(subcommand)]
        verb: project::files::Verb,
    },
    Compose(project::compose::Arguments),
    Pod {
        #[command(subcommand)]
        verb: project::pod::Verb,
    },
    VolumeStore {
        #[command(subcommand)]
        verb: verbs::volume::stores::Verb,
    },
    Network {
        #[command(subcommand)]
        verb: verbs::network::Verb,
    },
    Endpoint {
        #[command(subcommand)]
        verb: verbs::endpoint::Verb,
    },
    Replica {
        #[command(subcommand)]
        verb: verbs::cell::replica::Verb,
    },
    Ca {
        #[command(subcommand)]
        verb: verbs::auth::ca::Verb,
    },
    Token {
        #[command(subcommand)]
        verb: verbs::auth::token::Verb,
    },
    User {
        #[command(subcommand)]
        verb: verbs::auth::user::Verb,
    },
    /// Print a shell completion script.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print the version and architecture.
    Version,
}

fn main() -> ExitCode {
    let grammar::Invocation { arguments, first_word } = grammar::parse(std::env::args_os())
        .unwrap_or_else(|error| {
            if !cfg!(server) && error.kind() == clap::error::ErrorKind::InvalidSubcommand {
                berth_cli_base::progress::line(
                    "note: a client-only build lacks the commands for a cell's machines",
                );
            }
            error.exit()
        });
    // The HTTP client needs a process-wide crypto provider; berth's own TLS configs specify theirs
    // explicitly. This fails only if a provider is already installed.
    let _set = rustls::crypto::ring::default_provider().install_default();
    let checked = first_word.map_or(Ok(()), |it| verb(Ok(()), it.check()));
    match checked.and_then(|()| run(arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            berth_cli_base::progress::line(&format!("berth: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> Result<()> {
    let log_format = arguments.log_format;
    let start_logging = |filter| berth_cli_base::logging::start(log_format, filter);
    match arguments.verb {
        #[cfg(server)]
        Verb::Server(command) => server::run(command, log_format),
        Verb::Login(arguments) => verb(start_logging("warn"), contexts::login::run(arguments)),
        Verb::Files { verb } => project::files::run(verb),
        Verb::Compose(arguments) => project::compose::run(arguments),
        Verb::Pod { verb } => project::pod::run(verb),
        Verb::Get(arguments) => verb(start_logging("warn"), verbs::get::run(*arguments)),
        Verb::Status(arguments) => {
            verb(start_logging("warn"), verbs::inspect::status::run(arguments))
        }
        Verb::Describe(arguments) => {
            verb(start_logging("warn"), verbs::inspect::describe::run(arguments))
        }
        Verb::Ui(arguments) => verb(start_logging("warn"), verbs::inspect::ui::run(arguments)),
        Verb::Explain(arguments) => {
            verb(start_logging("warn"), verbs::placement::explain::run(*arguments))
        }
        Verb::Run(arguments) => {
            exit_with(verb(start_logging("warn"), verbs::container::run::run(*arguments))?)
        }
        Verb::Logs(arguments) => {
            verb(start_logging("warn"), verbs::container::logs::run(arguments))
        }
        Verb::Exec(arguments) => {
            exit_with(verb(start_logging("warn"), verbs::container::exec::run(arguments))?)
        }
        Verb::Create(arguments) => {
            verb(start_logging("warn"), verbs::container::create::run(*arguments))
        }
        Verb::Start(arguments) => {
            verb(start_logging("warn"), verbs::container::change::start(arguments))
        }
        Verb::Unpin(arguments) => {
            verb(start_logging("warn"), verbs::container::change::unpin(arguments))
        }
        Verb::Stop(arguments) => {
            verb(start_logging("warn"), verbs::container::change::stop(arguments))
        }
        Verb::Restart(arguments) => {
            verb(start_logging("warn"), verbs::container::change::restart(arguments))
        }
        Verb::Image { verb: image } => verb(start_logging("warn"), verbs::delete::images(image)),
        Verb::EndpointNetwork { verb: network } => {
            verb(start_logging("warn"), verbs::delete::endpoint_networks(network))
        }
        Verb::Delete(arguments) => {
            verb(start_logging("warn"), verbs::container::change::delete(arguments))
        }
        Verb::Migrate(subcommand) => {
            verb(start_logging("warn"), verbs::mobility::migrate(subcommand))
        }
        Verb::Balance(subcommand) => {
            verb(start_logging("warn"), verbs::mobility::balance::run(subcommand))
        }
        Verb::Place(arguments) => {
            verb(start_logging("warn"), verbs::placement::place::run(*arguments))
        }
        Verb::Release(arguments) => {
            verb(start_logging("warn"), verbs::placement::place::release(arguments))
        }
        Verb::Extend(arguments) => {
            verb(start_logging("warn"), verbs::placement::place::extend(arguments))
        }
        Verb::Rule { verb: rule } => verb(start_logging("warn"), verbs::placement::rule::run(rule)),
        Verb::Policy { verb: policy } => {
            verb(start_logging("warn"), verbs::cluster::policy::run(policy))
        }
        Verb::Ha { verb: ha } => verb(start_logging("warn"), verbs::cluster::ha::run(ha)),
        Verb::Incident { verb: subcommand } => {
            verb(start_logging("warn"), verbs::cluster::incident::run(subcommand))
        }
        Verb::Capacity(arguments) => {
            verb(start_logging("warn"), verbs::placement::capacity::capacity(*arguments))
        }
        Verb::WhatIf { question } => {
            verb(start_logging("warn"), verbs::placement::capacity::what_if(question))
        }
        Verb::Service { verb: service } => {
            verb(start_logging("warn"), verbs::service::run(service))
        }
        Verb::Secret { verb: secret } => verb(start_logging("warn"), verbs::secret::run(secret)),
        Verb::Apply(arguments) => verb(start_logging("warn"), verbs::settings::apply(arguments)),
        Verb::Export(arguments) => verb(start_logging("warn"), verbs::settings::export(arguments)),
        Verb::Events(arguments) => verb(start_logging("warn"), verbs::events::run(arguments)),
        Verb::Risk { verb: risk } => verb(start_logging("warn"), verbs::inspect::risks::run(risk)),
        Verb::Hold { verb: hold } => verb(start_logging("warn"), verbs::cell::hold::run(hold)),
        Verb::ReplacedDisk { verb: disk } => {
            verb(start_logging("warn"), verbs::volume::replaced::run(disk))
        }
        Verb::Maintenance(arguments) => {
            verb(start_logging("warn"), verbs::cluster::operate::maintenance(arguments))
        }
        Verb::Host { verb: host } => {
            verb(start_logging("warn"), verbs::cluster::operate::host(host))
        }
        Verb::Cluster { verb: cluster } => {
            verb(start_logging("warn"), verbs::cluster::operate::cluster(cluster))
        }
        Verb::Datastore { verb: datastore } => {
            verb(start_logging("warn"), verbs::cluster::operate::datastore(datastore))
        }
        Verb::Volume { verb: volume } => verb(start_logging("warn"), verbs::volume::run(volume)),
        Verb::VolumeStore { verb: store } => {
            verb(start_logging("warn"), verbs::volume::stores::run(store))
        }
        Verb::Network { verb: network } => {
            verb(start_logging("warn"), verbs::network::run(network))
        }
        Verb::Endpoint { verb: endpoint } => {
            verb(start_logging("warn"), verbs::endpoint::run(endpoint))
        }
        Verb::Audit(arguments) => verb(start_logging("warn"), verbs::audit::run(arguments)),
        Verb::Replica { verb: replica } => {
            verb(start_logging("warn"), verbs::cell::replica::run(replica))
        }
        Verb::Ca { verb: subcommand } => {
            verb(start_logging("warn"), verbs::auth::ca::run(subcommand))
        }
        Verb::Token { verb: token } => verb(start_logging("warn"), verbs::auth::token::run(token)),
        Verb::Context { verb: context } => verb(start_logging("warn"), contexts::run(context)),
        Verb::User { verb: user } => verb(start_logging("warn"), verbs::auth::user::run(user)),
        Verb::Completions { shell } => completions(shell),
        Verb::Version => verbs::output::line(&version()),
    }
}

fn verb<T>(logging: Result<()>, work: impl Future<Output = Result<T>>) -> Result<T> {
    logging?;
    actix_rt::System::new().block_on(work)
}

/// Exits with the exit code of a process in a container. A code outside 0 to 255 becomes 255.
fn exit_with(code: i32) -> ! {
    std::process::exit(u8::try_from(code).unwrap_or(u8::MAX).into())
}

fn completions(shell: clap_complete::Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut grammar::command(), "berth", &mut script);
    verbs::output::text(&String::from_utf8_lossy(&script))
}

fn version() -> String {
    let kind = if cfg!(server) { "" } else { ", client only" };
    format!("berth {} ({}{kind})", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH)
}

// These tests need the `bench` feature, because the manual also describes the benchmark commands.
#[cfg(test)]
#[cfg(feature = "bench")]
mod manual_tests;
