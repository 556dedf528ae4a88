//! Contexts: the cells that a user can reach, for `berth` and for Docker.
//!
//! | context | stored in |
//! |---|---|
//! | from `berth login` | `~/.config/berth/contexts/NAME`, and a Docker context of that name |
//! | an imported one | only Docker's configuration |
//! | `default` | `~/.config/berth/client.toml` |
//!
//! `~/.config/berth/context` names the selected one.

pub mod docker;
pub mod login;
pub mod profile;

use crate::verbs::output::{self, Format};
use anyhow::{Context, Result, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::{clock, progress, units};
use profile::Profile;
use std::collections::BTreeSet;
use std::path::PathBuf;

const DEFAULT: &str = "default";
/// The file with the name of the selected context, relative to the home directory.
pub const SELECTION: &str = ".config/berth/context";

/// List and switch the cells that `berth` and Docker use.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// List the contexts. A star marks the current context.
    #[command(alias = "ls")]
    List {
        /// Output format.
        #[arg(long, short, value_enum, default_value = "table")]
        output: Format,
    },
    /// Print the name of the context that `berth` uses.
    Show,
    /// Select a context for `berth` and for Docker.
    #[command(after_help = "Examples:\n  berth context use berth.example.com")]
    Use {
        /// Name of the context. `default` returns both programs to their defaults.
        name: String,
    },
    /// Delete contexts and their credentials from this machine. This revokes nothing.
    #[command(aliases = ["rm", "remove"])]
    Delete {
        /// Names of the contexts.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Issue a certificate and store it as a Docker context.
    ///
    /// Run this as root on a scheduler. `berth user remove` ends the user's access.
    #[command(after_help = "Examples:\n  \
        berth context create --user alice\n  \
        berth context create --user alice --admin\n  \
        berth context create prod --user bob --file bob.tar --days 90")]
    #[cfg(server)]
    Create(crate::setup::context::Create),
}

#[derive(serde::Serialize)]
struct Listed {
    name: String,
    current: bool,
    cell: Option<String>,
    api: Vec<String>,
    access: Option<String>,
    expires_at_ms: Option<u64>,
    error: Option<String>,
}

pub async fn run(verb: Verb) -> Result<()> {
    if matches!(verb, Verb::List { .. } | Verb::Show) {
        warn_of_variables(&["BERTH_API"]);
    }
    match verb {
        Verb::List { output } => list(output),
        Verb::Show => output::line(&current_name()?),
        Verb::Use { name } => {
            if name != DEFAULT {
                named(&name)?;
            }
            select(&name)?;
            output::line(&format!("the current context is {name}"))
        }
        Verb::Delete { names } => {
            names.iter().try_for_each(|name| {
                ensure!(name != DEFAULT, "to delete `default`, delete ~/{}", Profile::FILE);
                ensure!(
                    all().contains(name),
                    "there is no context `{name}`; see `berth context list`"
                );
                Ok(())
            })?;
            names.iter().try_for_each(|name| delete(name))
        }
        #[cfg(server)]
        Verb::Create(create) => crate::setup::context::create(create).await,
    }
}

/// Returns the profile of the context that the user has selected, or else the default profile.
pub fn selected(flag: Option<&str>) -> Result<Option<Profile>> {
    match flag.map_or_else(selection, |it| Ok(Some(it.to_owned())))? {
        Some(name) if name != DEFAULT => named(&name).map(Some),
        Some(_) | None => Profile::load(&home().join(Profile::FILE)),
    }
}

/// Returns the client of root on a scheduler with TLS.
#[cfg(server)]
pub fn root_client() -> Option<Result<berth_client::Client>> {
    use crate::setup::{Layout, root};
    let own = root::scheduler(&Layout::system()).ok()?;
    root::url(&own).starts_with("https:").then(|| root::client(&own))
}

#[cfg(not(server))]
pub fn root_client() -> Option<Result<berth_client::Client>> {
    None
}

/// Returns Docker's current context, if it is the fallback of a user who has selected none.
pub fn of_docker() -> Option<(String, Profile)> {
    docker::implied().filter(|_| root_client().is_none())
}

fn named(name: &str) -> Result<Profile> {
    let unknown = || {
        format!("there is no context `{name}`; see `berth context list`, or run `berth login URL`")
    };
    let own = Profile::load(&directory_of(name).with_context(unknown)?.join("client.toml"))?;
    own.or_else(|| docker::profile(name)).with_context(unknown)
}

fn selection() -> Result<Option<String>> {
    let file = home().join(SELECTION);
    match std::fs::read_to_string(&file) {
        Ok(name) => Ok(Some(name.trim().to_owned()).filter(|it| !it.is_empty())),
        Err(_) if !file.exists() => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
    }
}

fn current_name() -> Result<String> {
    let variable = std::env::var("BERTH_CONTEXT").ok().filter(|it| !it.is_empty());
    let has_default = home().join(Profile::FILE).exists();
    let implied = || Some((!has_default).then(of_docker)??.0);
    Ok(variable.or(selection()?).or_else(implied).unwrap_or_else(|| DEFAULT.to_owned()))
}

/// Selects a context for both programs.
fn select(name: &str) -> Result<()> {
    let has_docker = name == DEFAULT || docker::exists(name);
    if has_docker {
        docker::select(&docker::config_directory()?, name)?;
    } else {
        progress::line(&format!(
            "warning: Docker has no context {name}, and keeps its current one"
        ));
    }
    let text = if name == DEFAULT { "" } else { name };
    let file = home().join(SELECTION);
    write_private(&file, text.as_bytes())
        .with_context(|| format!("cannot write {}", file.display()))?;
    warn_of_variables(&[
        "BERTH_API",
        "BERTH_CONTEXT",
        "BERTH_TOKEN",
        "BERTH_TOKEN_FILE",
        "DOCKER_HOST",
        "DOCKER_CONTEXT",
    ]);
    Ok(())
}

fn warn_of_variables(variables: &[&str]) {
    for variable in variables {
        if std::env::var_os(variable).is_some_and(|it| !it.is_empty()) {
            progress::line(&format!(
                "warning: {variable} takes precedence over the context; unset it"
            ));
        }
    }
}

fn list(format: Format) -> Result<()> {
    let (current, mut items) = (current_name()?, Vec::new());
    for name in all() {
        let (profile, error) = match selected(Some(&name)) {
            Ok(profile) => (profile.unwrap_or_default(), None),
            Err(error) => (Profile::default(), Some(format!("{error:#}"))),
        };
        let Profile { cell, api, access, expires_at_ms, .. } = profile;
        items.push(Listed {
            current: name == current,
            name,
            cell,
            api,
            access,
            expires_at_ms,
            error,
        });
    }
    if format != Format::Table {
        return output::structured(format, &items);
    }
    let row = |Listed { name, current, cell, api, access, expires_at_ms, error }| {
        let name = if current { format!("{name} *") } else { name };
        let expires = expires_at_ms
            .map(|it| if it <= clock::wall().0 { "expired".to_owned() } else { units::time(it) });
        vec![
            name,
            cell.unwrap_or_default(),
            error.unwrap_or_else(|| api.join(",")),
            access.unwrap_or_default(),
            expires.unwrap_or_default(),
        ]
    };
    output::table(
        &["name", "cell", "api", "access", "expires"],
        items.into_iter().map(row).collect(),
    )
}

fn all() -> BTreeSet<String> {
    let home = home();
    let own = home.join(".config/berth/contexts").read_dir().into_iter().flatten().flatten();
    let own = own
        .filter(|it| it.path().join("client.toml").exists())
        .filter_map(|it| it.file_name().into_string().ok());
    let default = home.join(Profile::FILE).exists().then(|| DEFAULT.to_owned());
    own.chain(docker::names()).chain(default).collect()
}

fn delete(name: &str) -> Result<()> {
    let default = Profile::load(&home().join(Profile::FILE)).ok().flatten().and_then(|it| it.key);
    ensure!(
        default.is_none() || default != docker::profile(name).and_then(|it| it.key),
        "~/{} uses the key of {name}; delete that file first",
        Profile::FILE
    );
    // The page that opens the console may have the context's token.
    let _absent = std::fs::remove_file(home().join(crate::verbs::inspect::ui::PAGE));
    docker::delete(name)?;
    let directory = directory_of(name)?;
    if directory.exists() {
        std::fs::remove_dir_all(&directory)
            .with_context(|| format!("cannot delete {}", directory.display()))?;
    }
    if selection()?.is_some_and(|it| it == name) {
        std::fs::remove_file(home().join(SELECTION))?;
    }
    output::line(&format!("{name} deleted"))
}

fn directory_of(name: &str) -> Result<PathBuf> {
    Ok(home()
        .join(".config/berth/contexts")
        .join(docker::parse_name(name).map_err(anyhow::Error::msg)?))
}

fn home() -> PathBuf {
    std::env::home_dir().unwrap_or_else(|| "/nonexistent".into())
}
