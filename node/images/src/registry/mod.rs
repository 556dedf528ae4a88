//! A client for image registries (the OCI distribution protocol).
//!
//! ```text
//!  Registries ── open(repository, credentials) ──► session ──► manifests, blobs, uploads
//!     │ mirrors, certificates, proxy                  │ on 401: fetch a token and retry once
//!     └ one HTTP client per TLS configuration         └ verify content against its digest
//! ```
//!
//! Guarantees:
//! - Credentials go only to the requested registry and its token service, never into a log or an
//!   error.
//! - Manifests match their digests.
//! - A registry cannot direct this node to its own host.
//!
//! The rest of the crate handles datastores and images. The client is hand-written because progress
//! reports, resumption, mirrors and Docker's error texts need access to every raw response.

mod blobs;
mod destinations;
mod error;
mod manifest;
mod options;
mod platform;
mod retry;
#[cfg(test)]
mod route_tests;
mod session;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod timeouts;
#[cfg(test)]
mod tls_tests;
mod token;
mod transport;
#[cfg(test)]
mod transport_tests;
mod trust;

pub use blobs::UploadStart;
pub use error::RegistryError;
pub use manifest::{DOCUMENT_MAX, Descriptor, Manifest, PushedManifest, distribution};
pub use options::RegistryOptions;
pub use platform::{ImagePlatform, PlatformFit};
pub use session::{RegistrySession, SessionPurpose};
pub use timeouts::chunk;

use berth_model::image::registry::{Credentials, Repository};
use destinations::CheckedResolver;
use reqwest::redirect::Policy;
use reqwest::{Client, NoProxy, Proxy, Url};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use transport::Transport;
use trust::Trust;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Docker Hub's registry name and URL.
const HUB: (&str, &str) = ("docker.io", "https://registry-1.docker.io");
/// URL of Docker Hub's search index.
const HUB_INDEX: &str = "https://index.docker.io";
/// Maximum number of registries with cached connections. Bounded because tenants choose the
/// registries.
const CACHED_REGISTRIES_MAX: usize = 64;

/// The node's client for all registries. Clones share their connections.
#[derive(Clone)]
pub struct Registries {
    inner: Arc<Inner>,
}

struct Inner {
    options: Arc<RegistryOptions>,
    /// Cached transports, created on first use and ordered most recently used last.
    cache: Mutex<Vec<CachedRegistry>>,
}

/// The cached HTTP transport for a registry that was contacted before.
struct CachedRegistry {
    host: String,
    insecure: bool,
    /// Modification times of the registry's certificate directory and each file in it. Empty if
    /// there is no such directory.
    certificates: Vec<SystemTime>,
    transport: Transport,
}

/// One way to reach a registry: the base URL of the registry or of a mirror, and a transport.
#[derive(Clone)]
struct RegistryRoute {
    /// Base URL without a trailing slash, such as `https://registry.example`.
    base: String,
    transport: Transport,
    /// Whether this route is a mirror. Content that a mirror lacks may still be on the registry
    /// itself.
    mirror: bool,
    /// If true, this route may be used only if the registry's name resolves to addresses in a
    /// network that is configured as insecure.
    by_address: bool,
}

impl RegistryRoute {
    /// Whether `url` has the same origin as this route.
    fn is_at(&self, url: &Url) -> bool {
        Url::parse(&self.base).is_ok_and(|base| base.origin() == url.origin())
    }

    async fn is_allowed(&self) -> bool {
        if !self.by_address {
            return true;
        }
        let Ok(base) = Url::parse(&self.base) else { return false };
        self.transport.options.covers(&destinations::resolve(&base).await)
    }
}

impl Registries {
    pub fn new(options: RegistryOptions) -> Registries {
        let options = Arc::new(options);
        Registries { inner: Arc::new(Inner { options, cache: Mutex::default() }) }
    }

    /// Opens a session for a repository. Sends no request yet.
    pub fn open(
        &self,
        repository: &Repository,
        credentials: Credentials,
        purpose: SessionPurpose,
    ) -> Result<RegistrySession, RegistryError> {
        let routes = self.routes(&repository.registry, &purpose)?;
        Ok(RegistrySession::new(routes, repository.clone(), credentials, purpose))
    }

    fn routes(
        &self,
        registry: &str,
        purpose: &SessionPurpose,
    ) -> Result<Vec<RegistryRoute>, RegistryError> {
        let mut routes = Vec::new();
        if registry != HUB.0 {
            self.add_routes(&mut routes, "https", registry, false)?;
            return Ok(routes);
        }
        for base in self.inner.options.mirrors.iter().filter(|_| purpose.reads()) {
            let base = base.trim_end_matches('/');
            let (scheme, host) = base.split_once("://").unwrap_or(("https", base));
            self.add_routes(&mut routes, scheme, host, true)?;
        }
        let transport = self.transport(registry, false)?;
        let base = if *purpose == SessionPurpose::Search { HUB_INDEX } else { HUB.1 };
        routes.push(RegistryRoute {
            base: base.to_owned(),
            transport,
            mirror: false,
            by_address: false,
        });
        Ok(routes)
    }

    /// Appends the ways to reach the registry or mirror `host` to `routes`. Unless `host` is listed
    /// as insecure, the route with verified TLS comes first.
    fn add_routes(
        &self,
        routes: &mut Vec<RegistryRoute>,
        scheme: &str,
        host: &str,
        mirror: bool,
    ) -> Result<(), RegistryError> {
        let options = &self.inner.options;
        let listed = options.is_insecure(host);
        let mut add = |scheme: &str, insecure: bool| -> Result<(), RegistryError> {
            let (base, transport) = (format!("{scheme}://{host}"), self.transport(host, insecure)?);
            routes.push(RegistryRoute { base, transport, mirror, by_address: insecure && !listed });
            Ok(())
        };
        if !listed {
            add(scheme, false)?;
        }
        if listed || scheme == "https" && options.networks().next().is_some() {
            add(scheme, true)?;
            if !mirror {
                add("http", true)?;
            }
        }
        Ok(())
    }

    /// Returns the cached transport for `host`, or creates a new transport if there is none or the
    /// certificates have changed.
    fn transport(&self, host: &str, insecure: bool) -> Result<Transport, RegistryError> {
        let directory = self.inner.options.certificates.join(host);
        let files = std::fs::read_dir(&directory).into_iter().flatten().flatten();
        let changed = |path| std::fs::metadata(path).and_then(|found| found.modified()).ok();
        let paths = std::iter::once(directory).chain(files.map(|file| file.path()));
        let certificates: Vec<SystemTime> = paths.filter_map(changed).collect();
        let mut cache = self.inner.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = cache.iter().position(|one| one.host == host && one.insecure == insecure);
        let cached = cached.map(|index| cache.remove(index));
        let transport = match cached.filter(|cached| cached.certificates == certificates) {
            Some(cached) => cached.transport,
            None => self.make_transport(host, insecure, !certificates.is_empty())?,
        };
        if cache.len() >= CACHED_REGISTRIES_MAX {
            cache.remove(0);
        }
        let host = host.to_owned();
        cache.push(CachedRegistry { host, insecure, certificates, transport: transport.clone() });
        Ok(transport)
    }

    /// Creates a transport. `certified` is true if the operator has installed certificates for
    /// `host`.
    fn make_transport(
        &self,
        host: &str,
        insecure: bool,
        certified: bool,
    ) -> Result<Transport, RegistryError> {
        let options = &self.inner.options;
        let trust = if insecure { Trust::Insecure } else { Trust::Authorities };
        let tls = trust.config(&options.certificates.join(host))?;
        let name = options::without_port(host.split('/').next().unwrap_or_default());
        let client = |lookup: CheckedResolver| -> Result<Client, RegistryError> {
            let mut builder = Client::builder()
                .use_preconfigured_tls(tls.clone())
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(Policy::none())
                .dns_resolver(Arc::new(lookup))
                .user_agent(concat!("berth/", env!("CARGO_PKG_VERSION")));
            if berth_node_base::address::is_host_or_link_local(name) {
                // A proxy cannot reach this host's loopback.
                builder = builder.no_proxy();
            } else if let Some(proxy) = &options.proxy {
                // Use the proxy from the registry options. If they name none, the HTTP client takes
                // its proxy from the node's environment variables.
                let except = NoProxy::from_string(&options.no_proxy.join(","));
                let proxy = Proxy::all(proxy).map_err(RegistryError::setup)?;
                builder = builder.proxy(proxy.no_proxy(except));
            }
            builder.build().map_err(RegistryError::setup)
        };
        let mut exempt_names = options.proxies();
        if options.is_insecure(host) || certified || options.is_mirror(host) {
            // Exempt `localhost` from the resolver's address check too, because
            // `destinations::check` already checks that name like a loopback address.
            exempt_names.extend([name, "localhost"].map(str::to_owned));
        }
        let https = client(CheckedResolver { known: exempt_names.clone(), confined: None })?;
        exempt_names
            .extend(options.insecure.iter().map(|entry| options::without_port(entry).to_owned()));
        let http =
            client(CheckedResolver { known: exempt_names, confined: Some(options.clone()) })?;
        Ok(Transport { https, http, options: options.clone() })
    }
}
