//! `berth service`: scales, restarts, rolls back and deletes services.

use super::connection::Connection;
use super::{get, output};
use anyhow::{Context, Result};
use berth_cli_base::progress;
use berth_client::WriteOptions;

/// Scale, restart, roll back and delete services.
///
/// `berth apply`, `docker service` and `docker stack` create and update services. `berth get
/// services` and `berth get tasks` show their progress.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Set the number of replicas.
    #[command(after_help = "Examples:\n  \
        berth service scale web 5")]
    Scale {
        #[command(flatten)]
        target: Target,
        /// Number of replicas.
        replicas: u32,
    },
    /// Begin a rolling update that replaces all tasks, and pull the image if its tag has moved.
    Restart(Target),
    /// Return a service to its previous settings.
    Rollback(Target),
    /// Delete a service and its tasks.
    Delete(Target),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    /// Name, ENDPOINT/NAME or ID of the service.
    service: String,
    #[command(flatten)]
    connection: Connection,
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Scale { target: Target { service, connection }, replicas } => {
            let view = connection.client()?.scale_service(&service, replicas, &OPTIONS).await;
            let view = view.with_context(|| format!("service `{service}` was not scaled"))?;
            get::print(&get::SERVICES, &view, connection.output)
        }
        Verb::Restart(Target { service, connection }) => {
            let view = connection.client()?.restart_service(&service, &OPTIONS).await;
            let view = view.with_context(|| format!("service `{service}` was not restarted"))?;
            view.warnings.iter().for_each(|it| progress::line(&format!("warning: {it}")));
            get::print(&get::SERVICES, &view, connection.output)
        }
        Verb::Rollback(Target { service, connection }) => {
            let view = connection.client()?.roll_back_service(&service, &OPTIONS).await;
            let view = view.with_context(|| format!("service `{service}` was not rolled back"))?;
            get::print(&get::SERVICES, &view, connection.output)
        }
        Verb::Delete(Target { service, connection }) => {
            let deleted = connection.client()?.delete_service(&service, &OPTIONS).await;
            deleted.with_context(|| format!("service `{service}` was not deleted"))?;
            output::line(&format!("{service} deleted"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: Verb,
    }

    #[test]
    fn scale_takes_the_service_and_then_the_replicas() {
        let parse = |line: &str| Line::try_parse_from(line.split(' ')).map(|line| line.verb);
        let Ok(Verb::Scale { target, replicas }) = parse("service scale shop/web 5") else {
            panic!("the command does not parse");
        };
        assert_eq!((target.service.as_str(), replicas), ("shop/web", 5));
        assert!(parse("service scale web").is_err());
    }
}
