//! A minimal fake registry, for tests of this client and of code that pulls and pushes images with
//! it. It requires a token, supports range requests, and can interrupt a download once.

#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

use actix_web::http::header::{CONTENT_RANGE, CONTENT_TYPE, LOCATION, RANGE, WWW_AUTHENTICATE};
use actix_web::http::{KeepAlive, StatusCode};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, body, web};
use berth_model::BlobDigest;
use berth_model::image::registry::{Credentials, Repository};
use futures_util::StreamExt as _;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

#[derive(Default)]
pub struct Content {
    /// Blobs and manifests, keyed by the last segment of their path.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// Method and path of every authorised request.
    pub asked: Vec<String>,
    /// The `Authorization` header of every request that had one.
    pub shown: Vec<String>,
    /// Credentials and query string of every token request.
    pub tokens: Vec<String>,
    /// Name of a blob or manifest whose next download is cut off halfway.
    pub fragile: Option<String>,
    /// Name of a blob or manifest whose download stalls forever after the first half.
    pub stuck: Option<String>,
    /// An HTTP method, and the URL to which its requests are redirected. With `token` in place of a
    /// method, the URL is advertised as the token service instead.
    pub astray: Option<(&'static str, String)>,
    /// Overrides the upload URL.
    pub upload: Option<String>,
    /// Scripted responses that replace the fake registry's usual responses. The first entry that
    /// matches a request is used.
    pub scripted: Vec<Scripted>,
    /// The request line of every request, with ` +credentials` if it had `Authorization`.
    pub log: Vec<String>,
}

pub struct Scripted {
    /// The scripted response applies to requests whose `METHOD path?query` contains this text.
    pub request: String,
    pub times: usize,
    pub status: u16,
    pub header: Option<(&'static str, String)>,
}

pub struct Played {
    pub content: Arc<Mutex<Content>>,
    pub address: String,
    server: actix_web::dev::ServerHandle,
    _reserved: tokio::net::TcpSocket,
}

impl Played {
    pub fn start() -> Played {
        Played::start_with(None)
    }

    pub fn start_with(tls: Option<rustls::ServerConfig>) -> Played {
        let content: Arc<Mutex<Content>> = Arc::default();
        let data = web::Data::from(content.clone());
        let app = move || App::new().app_data(data.clone()).default_service(web::to(serve));
        // Disable keep-alive, or open connections would still be served for a moment after the
        // server's `stop`.
        let server = HttpServer::new(app).workers(1).keep_alive(KeepAlive::Disabled);
        let (_reserved, at) = berth_node_base::testing::reserved_port();
        let server = match tls {
            None => server.bind(at).unwrap(),
            Some(tls) => server.bind_rustls_0_23(at, tls).unwrap(),
        };
        let address = server.addrs()[0].to_string();
        let server = server.disable_signals().run();
        let handle = server.handle();
        actix_rt::spawn(server);
        Played { content, address, server: handle, _reserved }
    }

    pub fn repository(&self, path: &str) -> Repository {
        let (registry, path) = (self.address.clone(), path.to_owned());
        Repository { name: format!("{registry}/{path}"), registry, path }
    }

    /// Stores a blob and returns its digest.
    pub fn add_blob(&self, bytes: &[u8]) -> BlobDigest {
        let digest = BlobDigest::from_bytes(Sha256::digest(bytes).into());
        self.content.lock().unwrap().objects.insert(digest.to_string(), bytes.to_vec());
        digest
    }

    /// Counts the authorised requests that contain `part`.
    pub fn count(&self, part: &str) -> usize {
        self.content.lock().unwrap().asked.iter().filter(|asked| asked.contains(part)).count()
    }

    /// Makes the next `times` requests that contain `request` receive this status and header.
    pub fn script(
        &self,
        request: &str,
        times: usize,
        status: u16,
        header: Option<(&'static str, &str)>,
    ) {
        let header = header.map(|(name, value)| (name, value.to_owned()));
        let scripted = Scripted { request: request.to_owned(), times, status, header };
        self.content.lock().unwrap().scripted.push(scripted);
    }

    /// Returns the requests logged since the last call.
    pub fn take_log(&self) -> Vec<String> {
        std::mem::take(&mut self.content.lock().unwrap().log)
    }

    pub async fn stop(&self) {
        self.server.stop(false).await;
    }
}

pub fn credentials() -> Credentials {
    let (username, password) = ("ann".to_owned(), "secret".to_owned());
    Credentials { username, password, ..Credentials::default() }
}

async fn serve(
    request: HttpRequest,
    body: web::Bytes,
    content: web::Data<Mutex<Content>>,
) -> HttpResponse {
    let mut content = content.lock().unwrap();
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    content.shown.extend(header("authorization").map(str::to_owned));
    let line = format!("{} {}", request.method(), request.uri());
    content.log.push(format!("{line}{}", header("authorization").map_or("", |_| " +credentials")));
    let matches = |one: &&mut Scripted| one.times > 0 && line.contains(&one.request);
    if let Some(scripted) = content.scripted.iter_mut().find(matches) {
        scripted.times -= 1;
        let mut response = HttpResponse::build(StatusCode::from_u16(scripted.status).unwrap());
        if let Some(header) = scripted.header.clone() {
            response.insert_header(header);
        }
        return response.finish();
    }
    let redirect_for = |wanted: &str| {
        content.astray.as_ref().filter(|(what, _)| *what == wanted).map(|(_, to)| to.clone())
    };
    let path = request.path().to_owned();
    if path == "/token" {
        let authorization = header("authorization").unwrap_or("nobody");
        content.tokens.push(format!("{authorization} {}", request.query_string()));
        return HttpResponse::Ok().json(serde_json::json!({"token": "opensesame"}));
    }
    if header("authorization") != Some("Bearer opensesame") {
        let info = request.connection_info();
        let realm = format!("{}://{}/token", info.scheme(), info.host());
        let realm = redirect_for("token").unwrap_or(realm);
        let challenge = format!("Bearer realm=\"{realm}\",service=\"played\"");
        return HttpResponse::Unauthorized().insert_header((WWW_AUTHENTICATE, challenge)).finish();
    }
    if let Some(to) = redirect_for(request.method().as_str()) {
        return HttpResponse::TemporaryRedirect().insert_header((LOCATION, to)).finish();
    }
    content.asked.push(format!("{} {path}?{}", request.method(), request.query_string()));
    if path == "/v2/" {
        return HttpResponse::Ok().finish();
    }
    let last = path.rsplit('/').next().unwrap().to_owned();
    match request.method().as_str() {
        "POST" => {
            let upload = content.upload.clone().unwrap_or_else(|| "/upload/1".to_owned());
            HttpResponse::Accepted().insert_header((LOCATION, upload)).finish()
        }
        "PUT" => {
            let digest = BlobDigest::from_bytes(Sha256::digest(&body).into());
            content.objects.insert(digest.to_string(), body.to_vec());
            content.objects.insert(last, body.to_vec());
            HttpResponse::Created().finish()
        }
        _ => {
            let Some(found) = content.objects.get(&last).cloned() else {
                let error = serde_json::json!({"errors": [
                    {"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"},
                ]});
                return HttpResponse::NotFound().json(error);
            };
            if content.stuck.as_ref() == Some(&last) {
                let half = web::Bytes::copy_from_slice(&found[..found.len() / 2]);
                let half = futures_util::stream::iter([Ok::<_, std::io::Error>(half)]);
                let half = half.chain(futures_util::stream::pending());
                return HttpResponse::Ok().body(body::SizedStream::new(found.len() as u64, half));
            }
            let fragile = content.fragile.take_if(|fragile| *fragile == last).is_some();
            send(&found, header(RANGE.as_str()), fragile)
        }
    }
}

fn send(found: &[u8], range: Option<&str>, fragile: bool) -> HttpResponse {
    let from: usize = range
        .and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok())
        .unwrap_or(0);
    let status = if from > 0 { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = HttpResponse::build(status);
    let kind = "application/vnd.docker.distribution.manifest.v2+json";
    response.insert_header((CONTENT_TYPE, kind));
    let digest = BlobDigest::from_bytes(Sha256::digest(found).into());
    response.insert_header(("docker-content-digest", digest.to_string()));
    if from > 0 {
        let range = format!("bytes {from}-{}/{}", found.len() - 1, found.len());
        response.insert_header((CONTENT_RANGE, range));
    }
    let rest = web::Bytes::copy_from_slice(&found[from..]);
    if !fragile {
        return response.body(rest);
    }
    let half = rest.slice(..rest.len() / 2);
    let broken = futures_util::stream::iter([Ok(half), Err(std::io::Error::other("cut"))]);
    response.body(body::SizedStream::new(rest.len() as u64, broken))
}

// Aliases that keep the function names of earlier releases working.
#[doc(hidden)]
impl Played {
    pub fn hold(&self, bytes: &[u8]) -> BlobDigest {
        self.add_blob(bytes)
    }
}
