//! `berth context create`: issues a certificate for a user and stores it as a Docker context.
//!
//! Files in another user's home directory are written with that user's privileges, so a symbolic
//! link there cannot redirect a write by root.

use super::{Layout, root};
use crate::doctor::interfaces;
use crate::verbs::profile::Profile;
use anyhow::{Context, Result, anyhow, ensure};
use berth_cli_base::progress;
use berth_client::CertificateOptions;
use berth_client::view::{CertificateRequest, CertifiedRole};
use berth_wire::pki::{self, Authority, ISSUED_DAYS};
use berth_wire::tls::{self, Identity};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

const DEFAULT_NAME: &str = "berth";
const ENGINE_SOCKET: &str = "/var/run/docker.sock";

/// Create Docker contexts that give users access to the cell.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Issue a certificate and store it as a Docker context.
    ///
    /// Run this as root on a scheduler. `berth user remove` ends the user's access.
    #[command(after_help = "Examples:\n  \
        berth context create --user alice\n  \
        berth context create --user alice --admin\n  \
        berth context create prod --user bob --file bob.tar --days 90")]
    Create(Create),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Create {
    /// Name of the context. An existing context of this name is replaced.
    #[arg(default_value = DEFAULT_NAME, value_parser = parse_name)]
    name: String,
    /// User to create the context for: a local user, or any name with --file [default: the current
    /// user].
    #[arg(long)]
    user: Option<String>,
    /// Make the user an admin of the cell, and configure `berth` to use the certificate. Without
    /// this flag, the certificate is valid only for the Docker endpoint.
    #[arg(long)]
    admin: bool,
    /// Write an archive for `docker context import NAME FILE` on another machine.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Validity of the certificate in days, at most 825.
    #[arg(long, default_value_t = ISSUED_DAYS, value_parser = crate::verbs::auth::ca::parse_validity)]
    days: u32,
    /// Address of the Docker API in the context [default: the schedulers' common DNS name, or else this machine].
    #[arg(long, value_name = "HOST:PORT")]
    docker_host: Option<String>,
    #[command(flatten)]
    layout: Layout,
}

/// Validates a context name by Docker's rules.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_name = text.len() > 1
        && text != "default"
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "_.+-".contains(it));
    let rule = "use two or more letters, digits and _.+-, and not `default`";
    is_name.then(|| text.to_owned()).ok_or_else(|| rule.to_owned())
}

pub struct DockerContext {
    pub name: String,
    meta: String,
    /// The CA certificate, client certificate and key, where present, as pairs of Docker's file
    /// name and the file's content.
    pub tls: Vec<(&'static str, String)>,
    /// URLs of the `/v1` API. Set only for an admin.
    api: Option<Vec<String>>,
}

impl DockerContext {
    pub fn new(name: String, cell: &str, host: &str, tls: Vec<(&'static str, String)>) -> Self {
        let meta = json!({
            "Name": name,
            "Metadata": { "Description": format!("berth {cell}") },
            "Endpoints": { "docker": { "Host": format!("tcp://{host}"), "SkipTLSVerify": false } },
        });
        DockerContext { name, meta: meta.to_string(), tls, api: None }
    }

    /// The archive for `docker context import`.
    pub fn archive(&self) -> Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        let tls = self.tls.iter().map(|(name, text)| (format!("tls/docker/{name}"), text));
        for (path, text) in [("meta.json".to_owned(), &self.meta)].into_iter().chain(tls) {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, path, text.as_bytes())?;
        }
        Ok(archive.into_inner()?)
    }

    /// Writes the context into a Docker configuration directory. Returns the directory of the
    /// context's TLS files.
    pub fn store_in(&self, docker: &Path) -> Result<PathBuf> {
        let id = hex::encode(Sha256::digest(&self.name));
        let tls = docker.join("contexts/tls").join(&id).join("docker");
        for (name, text) in &self.tls {
            write_private(&tls.join(name), text.as_bytes())?;
        }
        write_private(
            &docker.join("contexts/meta").join(id).join("meta.json"),
            self.meta.as_bytes(),
        )?;
        Ok(tls)
    }
}

pub async fn run(Verb::Create(create): Verb) -> Result<()> {
    create.layout.require_privileges()?;
    if let Some(file) = &create.file {
        let subject = create.user.as_deref().unwrap_or(&create.name);
        if create.user.is_none() {
            progress::line(&format!(
                "warning: the holder is `{subject}`; pass --user, so that each person can be removed alone"
            ));
        }
        let archive = issue(&create, subject).await?.archive()?;
        write_private(file, &archive)
            .with_context(|| format!("cannot write {}", file.display()))?;
        let (name, file) = (&create.name, file.display());
        progress::line(&format!(
            "{file} contains a private key; import it with `docker context import {name} {file}`"
        ));
        return Ok(());
    }
    let user = User::find(create.user.as_deref())?;
    let context = issue(&create, &user.name).await?;
    let is_current = user
        .run_as(|| store(&context, &user))
        .with_context(|| format!("cannot write in {}", user.home.display()))?;
    progress::line(&match is_current {
        true => format!("{} is the current Docker context of {}", context.name, user.name),
        false => format!(
            "{} can select the new context with `docker context use {}`",
            user.name, context.name
        ),
    });
    Ok(())
}

/// Creates an admin Docker context for the user who runs `berth init` and, under sudo, also for
/// `SUDO_USER`.
pub(super) async fn for_operator(layout: &Layout) {
    let own = root::scheduler(layout).ok().map(|it| reachable(it.docker.listen).to_string());
    let sudo_user = std::env::var("SUDO_USER").ok().filter(|user| user != "root");
    for user in [None].into_iter().chain(sudo_user.map(Some)) {
        let (name, layout) = (DEFAULT_NAME.to_owned(), layout.clone());
        let create = Create {
            name,
            user,
            admin: true,
            file: None,
            days: ISSUED_DAYS,
            docker_host: own.clone(),
            layout,
        };
        if let Err(error) = run(Verb::Create(create)).await {
            progress::line(&format!("no Docker context: {error:#}; see `berth context create`"));
        }
    }
}

/// Returns the address at which clients reach a listener, replacing a wildcard IP with the
/// machine's main address.
pub(super) fn reachable(listen: SocketAddr) -> SocketAddr {
    match listen.ip().is_unspecified() {
        true => SocketAddr::new(interfaces::main_address(), listen.port()),
        false => listen,
    }
}

/// Replaces the characters that a certificate does not allow.
pub fn holder_name(user: &str) -> String {
    user.chars()
        .take(128)
        .map(|it| if it.is_ascii_alphanumeric() || "-.".contains(it) { it } else { '_' })
        .collect()
}

async fn issue(create: &Create, user: &str) -> Result<DockerContext> {
    let scheduler = root::scheduler(&create.layout)?;
    let subject = &holder_name(user);
    if subject != user {
        progress::line(&format!("the cell knows this user as {subject}"));
    }
    let has_tls = scheduler.docker.listener().listener("docker").is_ok_and(|listener| listener.tls);
    ensure!(
        has_tls,
        "the Docker endpoint has no TLS; set DOCKER_HOST=tcp://{}",
        scheduler.docker.listen
    );
    let mut options = CertificateOptions::default();
    (options.holder, options.days) = ((!create.admin).then(|| subject.clone()), Some(create.days));
    let files = scheduler.tls.files();
    ensure!(
        tls::read_peer(&files.certificate)?.issued_at_ms <= berth_cli_base::clock::wall().0
            || tls::Tls::load(&files).is_ok(),
        "no certificate was issued: this machine's clock is behind its scheduler's certificate"
    );
    let trusted = fs::read_to_string(&files.ca)?;
    let authority = Authority::load_current(&scheduler.authority_path(), &trusted)?
        .issuing_for(create.days)
        .for_holder(options.holder.as_deref());
    let (role, identity) = match create.admin {
        true => {
            (CertifiedRole::Client, Identity::new(authority.cell(), tls::Role::Client, subject))
        }
        false => (
            CertifiedRole::Endpoint,
            Identity::new(authority.cell(), tls::Role::Endpoint, &scheduler.docker.endpoint),
        ),
    };
    let (signing_request, key) = pki::request()?;
    let offline = authority.sign(&identity, &[], &signing_request)?;
    let (client, request) =
        (root::client(&scheduler)?, CertificateRequest { role, id: identity.id, signing_request });
    let (issued, cell) =
        tokio::join!(client.issue_certificate_with(&request, &options), client.signing());
    let problem = issued
        .as_ref()
        .err()
        .and_then(|it| it.problem())
        .filter(|it| matches!(it.status, 404 | 409) && it.code != "not-supported");
    if let Some(problem) = problem {
        anyhow::bail!("no certificate was issued: {}", problem.detail);
    }
    let certificate = issued.map(|it| it.certificate).unwrap_or_else(|error| {
        progress::line(&format!(
            "signed without the cell, which lists the certificate at its first use: {error}"
        ));
        offline
    });
    let (cell, own) = (cell.unwrap_or_default(), reachable(scheduler.docker.listen));
    let common = cell.dns_name.map(|name| format!("{name}:{}", own.port()));
    let host = create.docker_host.clone().or(common).unwrap_or_else(|| own.to_string());
    let tls = vec![
        ("ca.pem", authority.certificate_pem().to_owned()),
        ("cert.pem", certificate),
        ("key.pem", key),
    ];
    let url = root::url(&scheduler);
    let api = create.admin.then(|| {
        [url.clone()].into_iter().chain(cell.api.into_iter().filter(|it| *it != url)).collect()
    });
    Ok(DockerContext {
        api,
        ..DockerContext::new(create.name.clone(), authority.cell(), &host, tls)
    })
}

/// Stores the context, and makes it current unless the user has selected another context or a local
/// Docker Engine exists. Returns whether the context is current.
fn store(context: &DockerContext, user: &User) -> Result<bool> {
    let tls = context.store_in(&user.docker)?;
    let [ca, certificate, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| Some(tls.join(name)));
    if let Some(api) = context.api.clone() {
        let profile = toml::to_string(&Profile { api, ca, certificate, key })?;
        write_private(&user.home.join(Profile::FILE), profile.as_bytes())?;
    }
    let file = user.docker.join("config.json");
    let mut settings = match fs::read(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => serde_json::Map::new(),
        read => match serde_json::from_slice(&read?) {
            Ok(settings) => settings,
            Err(_) => return Ok(false),
        },
    };
    let current = settings.get("currentContext").and_then(Value::as_str).unwrap_or_default();
    if !current.is_empty() || Path::new(ENGINE_SOCKET).exists() {
        return Ok(current == context.name);
    }
    settings.insert("currentContext".to_owned(), context.name.as_str().into());
    write_private(&file, &serde_json::to_vec_pretty(&settings)?)?;
    Ok(true)
}

/// Atomically replaces `file` with a file of mode 0600.
pub fn write_private(file: &Path, content: &[u8]) -> std::io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let mut partial = file.as_os_str().to_owned();
    partial.push(format!(".{}", std::process::id()));
    let mut open = fs::File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
    open.write_all(content)
        .and_then(|()| open.sync_all())
        .and_then(|()| fs::rename(&partial, file))
        .inspect_err(|_| drop(fs::remove_file(&partial)))
}

struct User {
    name: String,
    uid: Uid,
    gid: Gid,
    home: PathBuf,
    docker: PathBuf,
}

impl User {
    fn find(name: Option<&str>) -> Result<User> {
        let key = name.map_or_else(|| geteuid().as_raw().to_string(), str::to_owned);
        let output = Command::new("getent")
            .args(["--", "passwd", &key])
            .output()
            .context("cannot run getent")?;
        let entry = String::from_utf8_lossy(&output.stdout);
        let [user, _, uid, gid, _, home, ..] = entry.trim_end().split(':').collect::<Vec<_>>()[..]
        else {
            return Err(anyhow!(
                "this machine has no user `{key}`; --file writes a context for another machine"
            ));
        };
        let (uid, gid) = (Uid::from_raw(uid.parse()?), Gid::from_raw(gid.parse()?));
        // Ignore `HOME` and `DOCKER_CONFIG` if this user does not own the path in them, because
        // `sudo -E` keeps another user's environment.
        let is_own = |path: &PathBuf| {
            let owner = path.ancestors().find_map(|place| fs::metadata(place).ok());
            owner.is_some_and(|metadata| metadata.uid() == uid.as_raw())
        };
        let own = |variable| {
            std::env::var_os(variable).filter(|_| name.is_none()).map(PathBuf::from).filter(is_own)
        };
        let home = own("HOME").unwrap_or_else(|| home.into());
        let docker = own("DOCKER_CONFIG").unwrap_or_else(|| home.join(".docker"));
        Ok(User { name: user.to_owned(), uid, gid, home, docker })
    }

    /// Runs `work` on a thread with this user's uid and gid.
    fn run_as<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let act = || {
            if self.uid != geteuid() {
                set_thread_groups(&[])?;
                set_thread_gid(self.gid)?;
                set_thread_uid(self.uid)?;
            }
            work()
        };
        let result = std::thread::scope(|scope| scope.spawn(act).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_context_is_owned_by_user_and_preserves_docker_config() {
        let home = tempfile::tempdir().unwrap();
        let (home, docker) = (home.path().to_owned(), home.path().join(".docker"));
        let uid = if geteuid().is_root() { Uid::from_raw(65_534) } else { geteuid() };
        std::os::unix::fs::chown(&home, Some(uid.as_raw()), None).unwrap();
        let user =
            User { name: "u".to_owned(), uid, gid: rustix::process::getegid(), home, docker };
        let tls = ["ca.pem", "cert.pem", "key.pem"].map(|name| (name, name.to_owned()));
        let context = DockerContext {
            name: "berth".to_owned(),
            meta: String::new(),
            tls: tls.into(),
            api: None,
        };
        let (file, existing_settings) =
            (user.docker.join("config.json"), br#"{"currentContext":"desktop"}"#);
        let is_current = user.run_as(|| {
            write_private(&file, existing_settings)?;
            store(&context, &user)
        });
        assert!(!is_current.unwrap() && !user.home.join(Profile::FILE).exists());
        assert_eq!(fs::read(file).unwrap(), existing_settings);
        let tls = fs::read_dir(user.docker.join("contexts/tls")).unwrap().next().unwrap().unwrap();
        let key = fs::metadata(tls.path().join("docker/key.pem")).unwrap();
        assert_eq!((key.uid(), key.mode() & 0o777), (uid.as_raw(), 0o600));
    }
}
