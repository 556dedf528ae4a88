//! `berth context create`: issues a certificate for a user and stores it as a Docker context.
//!
//! Files in another user's home directory are written with that user's privileges, so a symbolic
//! link there cannot redirect a write by root.

use super::{Layout, root};
use crate::contexts::docker::{self, DockerContext, TLS_FILES, holder_name, parse_name};
use crate::contexts::{SELECTION, profile::Profile};
use crate::doctor::interfaces;
use anyhow::{Context, Result, anyhow, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::progress;
use berth_client::CertificateOptions;
use berth_client::view::{CertificateRequest, CertifiedRole};
use berth_wire::pki::{self, Authority, ISSUED_DAYS};
use berth_wire::tls::{self, Identity};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

const DEFAULT_NAME: &str = "berth";
const ENGINE_SOCKET: &str = "/var/run/docker.sock";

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

pub async fn create(create: Create) -> Result<()> {
    create.layout.require_privileges()?;
    if let Some(file) = &create.file {
        let subject = create.user.as_deref().unwrap_or(&create.name);
        if create.user.is_none() {
            progress::line(&format!(
                "warning: the holder is `{subject}`; pass --user, so that each person can be removed alone"
            ));
        }
        let archive = issue(&create, subject).await?.0.archive()?;
        write_private(file, &archive)
            .with_context(|| format!("cannot write {}", file.display()))?;
        let (name, file) = (&create.name, file.display());
        progress::line(&format!(
            "{file} contains a private key; import it with `docker context import {name} {file}`"
        ));
        return Ok(());
    }
    let user = User::find(create.user.as_deref())?;
    let (context, api) = issue(&create, &user.name).await?;
    let is_current = user
        .run_as(|| store(&context, create.admin.then_some(api), &user))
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
        if let Err(error) = self::create(create).await {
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

/// Returns the context, and the URLs of `/v1`.
async fn issue(create: &Create, user: &str) -> Result<(DockerContext, Vec<String>)> {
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
    let common = cell
        .dns_name
        .filter(|_| !cell.is_dns_name_public)
        .map(|name| format!("{name}:{}", own.port()));
    let host = create.docker_host.clone().or(common).unwrap_or_else(|| own.to_string());
    let tls = vec![
        ("ca.pem", authority.certificate_pem().to_owned()),
        ("cert.pem", certificate),
        ("key.pem", key),
    ];
    let url = root::url(&scheduler);
    let api = Vec::from_iter(
        [url.clone()].into_iter().chain(cell.api.into_iter().filter(|it| *it != url)),
    );
    Ok((
        DockerContext::new(create.name.clone(), authority.cell(), &host, tls)
            .with_api(&api)
            .fit_ca()
            .await,
        api,
    ))
}

/// Stores the context, and makes it current unless the user has selected another context or a local
/// Docker Engine exists. Returns whether the context is current. With `api`, it is also the default of `berth`.
fn store(context: &DockerContext, api: Option<Vec<String>>, user: &User) -> Result<bool> {
    let tls = context.store_in(&user.docker)?;
    let [ca, certificate, key] = TLS_FILES.map(|name| Some(tls.join(name)));
    if let Some(api) = api {
        let profile =
            toml::to_string(&Profile { api, ca, certificate, key, ..Profile::default() })?;
        write_private(&user.home.join(Profile::FILE), profile.as_bytes())?;
        if user.home.join(SELECTION).exists() {
            fs::remove_file(user.home.join(SELECTION))?;
        }
    }
    let current = docker::current(&user.docker);
    if current.is_some()
        || Path::new(ENGINE_SOCKET).exists()
        || docker::settings(&user.docker).is_err()
    {
        return Ok(current.is_some_and(|it| it == context.name));
    }
    docker::select(&user.docker, &context.name).map(|()| true)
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
        let context = DockerContext::new("berth".to_owned(), "cell-1", "s1:2376", tls.into());
        let (file, existing_settings) =
            (user.docker.join("config.json"), br#"{"currentContext":"desktop"}"#);
        let is_current = user.run_as(|| {
            write_private(&file, existing_settings)?;
            store(&context, None, &user)
        });
        assert!(!is_current.unwrap() && !user.home.join(Profile::FILE).exists());
        assert_eq!(fs::read(file).unwrap(), existing_settings);
        let tls = fs::read_dir(user.docker.join("contexts/tls")).unwrap().next().unwrap().unwrap();
        let key = fs::metadata(tls.path().join("docker/key.pem")).unwrap();
        assert_eq!((key.uid(), key.mode() & 0o777), (uid.as_raw(), 0o600));
    }
}
