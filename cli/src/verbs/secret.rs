//! `berth secret`: creates and deletes secrets and configs, and moves secrets to a new key.

use super::connection::Connection;
use super::output::Format;
use super::{default_endpoint, get, output, several};
use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_client::WriteOptions;
use berth_client::view::SecretRequest;
use berth_model::secret::SecretKind;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Maximum size of a config, in bytes. The API has a lower limit for a secret.
const DATA_MAX: u64 = 1000 << 10;

/// Create and delete secrets and configs, and rotate the key.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create a secret or a config from a file.
    #[command(after_help = "Examples:\n  \
        berth secret create db-password password.txt\n  \
        berth secret create nginx.conf nginx.conf --config")]
    Create {
        /// Name of the secret or config.
        name: String,
        /// File with the data, or `-` for standard input.
        file: PathBuf,
        /// Create a config, which is not encrypted and can be read back.
        #[arg(long)]
        config: bool,
        /// Endpoint that owns it [default: your own, the only endpoint, or `default`].
        #[arg(long)]
        endpoint: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete secrets or configs that are not in use.
    Delete {
        /// Their names, ENDPOINT/NAME or IDs.
        #[arg(required = true)]
        names: Vec<String>,
        /// Delete configs.
        #[arg(long)]
        config: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Encrypt all secrets of the cell with the current key.
    ///
    /// Install the new key on every scheduler first. `berth get secrets` shows each secret's key.
    Rotate {
        #[command(flatten)]
        connection: Connection,
    },
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    let kind = |config: bool| if config { SecretKind::Config } else { SecretKind::Secret };
    match verb {
        Verb::Create { name, file, config, endpoint, connection } => {
            let data = read(&file).with_context(|| format!("cannot read {}", file.display()))?;
            let client = connection.client()?;
            let mut request = SecretRequest::default();
            (request.name, request.data_base64) = (name.clone(), STANDARD.encode(data));
            request.endpoint = Some(default_endpoint::or_default(&client, endpoint).await?);
            let view = client.create_secret(kind(config), &request, &OPTIONS).await;
            let view = view.with_context(|| format!("`{name}` was not created"))?;
            let columns = if config { get::CONFIGS } else { get::SECRETS };
            get::print(&columns, &view, connection.output)
        }
        Verb::Delete { names, config, connection } => {
            let client = connection.client()?;
            let one = async |name: &str| {
                client
                    .delete_secret(kind(config), name, &OPTIONS)
                    .await
                    .with_context(|| format!("`{name}` was not deleted"))?;
                output::line(&format!("{name} deleted"))
            };
            several::each(&names, one).await
        }
        Verb::Rotate { connection } => {
            let view = connection.client()?.rotate_secrets().await?;
            match connection.output {
                Format::Table => {
                    output::line(&format!("secrets moved to the current key: {}", view.reencrypted))
                }
                Format::Json | Format::Yaml => output::structured(connection.output, &view),
            }
        }
    }
}

fn read(file: &Path) -> Result<Vec<u8>> {
    let source: Box<dyn Read> = match file.as_os_str() == "-" {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(file)?),
    };
    let mut data = Vec::new();
    let length = source.take(DATA_MAX + 1).read_to_end(&mut data)? as u64;
    ensure!((1..=DATA_MAX).contains(&length), "expected 1 byte to {} KiB", DATA_MAX >> 10);
    Ok(data)
}
