//! Tests of mirrors, proxies and multi-platform manifest lists.

use super::testing::{Played, credentials};
use super::{Registries, RegistryOptions, SessionPurpose, distribution};
use berth_model::image::registry::{Credentials, Repository};
use berth_wire::identity::{Identity, Role};
use berth_wire::pki::Authority;
use berth_wire::tls::TlsFiles;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

pub(super) fn named(registry: &str) -> Repository {
    let path = "library/app".to_owned();
    Repository { registry: registry.to_owned(), path, name: "app".to_owned() }
}

#[actix_rt::test]
async fn a_mirror_is_asked_first_and_sees_no_credentials() {
    let played = Played::start();
    let config = played.hold(b"{}");
    let manifest = json!({"config": {"digest": config, "size": 2}, "layers": []}).to_string();
    played.content.lock().unwrap().objects.insert("1".into(), manifest.into_bytes());
    let mirrors = vec![format!("http://{}/", played.address)];
    let registries = Registries::new(RegistryOptions { mirrors, ..RegistryOptions::default() });
    let session =
        registries.open(&named("docker.io"), credentials(), SessionPurpose::Pull).unwrap();
    assert_eq!(session.manifest("1").await.unwrap().config.digest, config);
    assert!(played.content.lock().unwrap().tokens[0].starts_with("nobody "));
    played.stop().await;
}

#[actix_rt::test]
async fn of_a_list_the_image_for_our_platform_is_taken() {
    let played = Played::start();
    let mut entries = Vec::new();
    let mut wanted = None;
    for platform in ["linux/arm64", "unknown/unknown", "linux/amd64"] {
        let config = played.hold(platform.as_bytes());
        let image = json!({"config": {"digest": config, "size": 1}, "layers": []}).to_string();
        let (os, architecture) = platform.split_once('/').unwrap();
        let platform = json!({"os": os, "architecture": architecture});
        let digest = played.hold(image.as_bytes());
        entries.push(json!({"digest": digest, "size": image.len(), "platform": platform}));
        wanted = Some(config);
    }
    for (tag, entries) in [("all", &entries[..]), ("others", &entries[..2])] {
        let list = json!({"schemaVersion": 2, "manifests": entries}).to_string();
        played.content.lock().unwrap().objects.insert(tag.into(), list.into_bytes());
    }
    let registries = Registries::new(RegistryOptions::default());
    let repository = played.repository("app");
    let session = registries.open(&repository, credentials(), SessionPurpose::Pull).unwrap();
    assert_eq!(Some(session.manifest("all").await.unwrap().config.digest), wanted);
    let refused = session.manifest("others").await.err().unwrap().to_string();
    assert_eq!(refused, "no matching manifest for linux/amd64 in the manifest list entries");
    let found = distribution(&session, "all").await.unwrap();
    let architectures: Vec<_> = found.platforms.iter().map(|one| &one.architecture[..]).collect();
    assert_eq!(architectures, ["arm64", "unknown", "amd64"]);
    played.stop().await;
}

#[actix_rt::test]
async fn of_several_images_for_our_platform_the_one_that_every_guest_runs_is_taken() {
    let played = Played::start();
    let entry = |platform: serde_json::Value| {
        let config = played.hold(platform.to_string().as_bytes());
        let image = json!({"config": {"digest": config, "size": 1}, "layers": []}).to_string();
        let digest = played.hold(image.as_bytes());
        (config, json!({"digest": digest, "size": image.len(), "platform": platform}))
    };
    let of = |variant: &str| json!({"os": "linux", "architecture": "amd64", "variant": variant});
    let [unsaid, newer, sure] = [json!(null), of("v3"), of("v2")].map(entry);
    let registries = Registries::new(RegistryOptions::default());
    let repository = played.repository("app");
    for (tag, entries, wanted) in [
        ("all", vec![&unsaid, &newer, &sure], sure.0),
        ("newer", vec![&unsaid, &newer], newer.0),
        ("unsaid", vec![&unsaid], unsaid.0),
    ] {
        let entries: Vec<_> = entries.into_iter().map(|(_, entry)| entry).collect();
        let list = json!({"schemaVersion": 2, "manifests": entries}).to_string();
        played.content.lock().unwrap().objects.insert(tag.into(), list.into_bytes());
        let session = registries.open(&repository, credentials(), SessionPurpose::Pull).unwrap();
        assert_eq!(session.manifest(tag).await.unwrap().config.digest, wanted, "{tag}");
    }
    played.stop().await;
}

#[actix_rt::test]
async fn no_proxy_stands_between_the_node_and_its_own_loopback() {
    let played = Played::start();
    let proxy = Some("http://127.0.0.1:1".to_owned());
    let registries = Registries::new(RegistryOptions { proxy, ..RegistryOptions::default() });
    let session = registries.open(&played.repository("app"), credentials(), SessionPurpose::Pull);
    session.unwrap().enter().await.unwrap();
    played.stop().await;
}

#[actix_rt::test]
async fn a_registry_behind_a_proxy_is_known_by_an_authority_of_its_own() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create("cell", &directory.path().join("pki")).unwrap();
    let identity = Identity { cell: "cell".into(), role: Role::Node, id: "registry".into() };
    let names = &["registry.test"];
    let files = authority.issue_files(&identity, names, directory.path(), "registry").unwrap();
    let played = Played::start_with(Some(server_config(&files)));
    let proxy = Some(format!("http://{}", tunnel(played.address.clone()).await));
    let certificates = directory.path().join("certificates");
    let options = RegistryOptions { proxy, certificates, ..RegistryOptions::default() };
    // The registry's CA may be installed while the node is running.
    let registries = Registries::new(options.clone());
    let enter = async || {
        let repository = named("registry.test:5000");
        let session = registries.open(&repository, Credentials::default(), SessionPurpose::Pull);
        session.unwrap().enter().await.map_err(|error| error.to_string())
    };
    let refused = enter().await.unwrap_err();
    assert!(refused.contains("UnknownIssuer"), "{refused}");
    let own = options.certificates.join("registry.test:5000");
    std::fs::create_dir_all(&own).unwrap();
    // Start with an empty CA file, then overwrite it in place.
    let empty = std::fs::File::create(own.join("ca.crt")).unwrap();
    empty.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    assert!(enter().await.unwrap_err().contains("UnknownIssuer"));
    std::fs::copy(files.ca, own.join("ca.crt")).unwrap();
    enter().await.unwrap();
    played.stop().await;
}

fn server_config(files: &TlsFiles) -> ServerConfig {
    let chain = CertificateDer::pem_file_iter(&files.certificate).unwrap();
    let key = PrivateKeyDer::from_pem_file(&files.key).unwrap();
    ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain.map(Result::unwrap).collect(), key)
        .unwrap()
}

/// Starts a CONNECT proxy that forwards every connection to `target`, and returns the proxy's
/// address.
pub(super) async fn tunnel(target: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    actix_rt::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(client.read_u8().await.unwrap());
            }
            assert!(head.starts_with(b"CONNECT registry.test:5000 "), "{head:?}");
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut server = TcpStream::connect(&target).await.unwrap();
            actix_rt::spawn(async move {
                // A client that does not trust the server cuts the connection.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}
