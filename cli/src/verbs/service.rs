//! `berth service`: scales, restarts, rolls back and deletes services.

use super::connection::Connection;
use super::{get, output, several};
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
        /// Name, ENDPOINT/NAME or ID of the service.
        service: String,
        /// Number of replicas.
        replicas: u32,
        #[command(flatten)]
        connection: Connection,
    },
    /// Begin a rolling update that replaces all tasks, and pull the image if its tag has moved.
    Restart(Target),
    /// Return services to their previous settings.
    Rollback(Target),
    /// Delete services and their tasks.
    Delete(Target),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    /// Names, ENDPOINT/NAME or IDs of the services.
    #[arg(required = true)]
    services: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Scale { service, replicas, connection } => {
            let view = connection.client()?.scale_service(&service, replicas, &OPTIONS).await;
            let view = view.with_context(|| format!("service `{service}` was not scaled"))?;
            get::print(&get::SERVICES, &view, connection.output)
        }
        Verb::Restart(Target { services, connection }) => {
            let client = connection.client()?;
            let one = async |name: &str| {
                let view = client.restart_service(name, &OPTIONS).await;
                let view = view.with_context(|| format!("service `{name}` was not restarted"))?;
                view.warnings.iter().for_each(|it| progress::line(&format!("warning: {it}")));
                Ok(view)
            };
            several::print_each(&services, &get::SERVICES, connection.output, one).await
        }
        Verb::Rollback(Target { services, connection }) => {
            let client = connection.client()?;
            let one = async |name: &str| {
                let view = client.roll_back_service(name, &OPTIONS).await;
                view.with_context(|| format!("service `{name}` was not rolled back"))
            };
            several::print_each(&services, &get::SERVICES, connection.output, one).await
        }
        Verb::Delete(Target { services, connection }) => {
            let client = connection.client()?;
            let one = async |name: &str| {
                client
                    .delete_service(name, &OPTIONS)
                    .await
                    .with_context(|| format!("service `{name}` was not deleted"))?;
                output::line(&format!("{name} deleted"))
            };
            several::each(&services, one).await
        }
    }
}
