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
async fn mirror_is_tried_first_and_receives_no_credentials() {
    let registry_server = Played::start();
    let config = registry_server.add_blob(b"{}");
    let manifest = json!({"config": {"digest": config, "size": 2}, "layers": []}).to_string();
    registry_server.content.lock().unwrap().objects.insert("1".into(), manifest.into_bytes());
    let mirrors = vec![format!("http://{}/", registry_server.address)];
    let registries = Registries::new(RegistryOptions { mirrors, ..RegistryOptions::default() });
    let session =
        registries.open(&named("docker.io"), credentials(), SessionPurpose::Pull).unwrap();
    assert_eq!(session.manifest("1").await.unwrap().config.digest, config);
    assert!(registry_server.content.lock().unwrap().tokens[0].starts_with("nobody "));
    registry_server.stop().await;
}

#[actix_rt::test]
async fn linux_amd64_entry_is_selected_from_manifest_list() {
    let registry_server = Played::start();
    let mut entries = Vec::new();
    let mut expected = None;
    for platform in ["linux/arm64", "unknown/unknown", "linux/amd64"] {
        let config = registry_server.add_blob(platform.as_bytes());
        let image = json!({"config": {"digest": config, "size": 1}, "layers": []}).to_string();
        let (os, architecture) = platform.split_once('/').unwrap();
        let platform = json!({"os": os, "architecture": architecture});
        let digest = registry_server.add_blob(image.as_bytes());
        entries.push(json!({"digest": digest, "size": image.len(), "platform": platform}));
        expected = Some(config);
    }
    for (tag, entries) in [("all", &entries[..]), ("others", &entries[..2])] {
        let list = json!({"schemaVersion": 2, "manifests": entries}).to_string();
        registry_server.content.lock().unwrap().objects.insert(tag.into(), list.into_bytes());
    }
    let registries = Registries::new(RegistryOptions::default());
    let repository = registry_server.repository("app");
    let session = registries.open(&repository, credentials(), SessionPurpose::Pull).unwrap();
    assert_eq!(Some(session.manifest("all").await.unwrap().config.digest), expected);
    let refused = session.manifest("others").await.err().unwrap().to_string();
    assert_eq!(refused, "no matching manifest for linux/amd64 in the manifest list entries");
    let found = distribution(&session, "all").await.unwrap();
    let architectures: Vec<_> = found.platforms.iter().map(|one| &one.architecture[..]).collect();
    assert_eq!(architectures, ["arm64", "unknown", "amd64"]);
    registry_server.stop().await;
}

#[actix_rt::test]
async fn cpu_variant_supported_by_all_guests_is_preferred() {
    let registry_server = Played::start();
    let entry = |platform: serde_json::Value| {
        let config = registry_server.add_blob(platform.to_string().as_bytes());
        let image = json!({"config": {"digest": config, "size": 1}, "layers": []}).to_string();
        let digest = registry_server.add_blob(image.as_bytes());
        (config, json!({"digest": digest, "size": image.len(), "platform": platform}))
    };
    let of = |variant: &str| json!({"os": "linux", "architecture": "amd64", "variant": variant});
    let [unspecified, newer, baseline] = [json!(null), of("v3"), of("v2")].map(entry);
    let registries = Registries::new(RegistryOptions::default());
    let repository = registry_server.repository("app");
    for (tag, entries, expected) in [
        ("all", vec![&unspecified, &newer, &baseline], baseline.0),
        ("newer", vec![&unspecified, &newer], newer.0),
        ("unsaid", vec![&unspecified], unspecified.0),
    ] {
        let entries: Vec<_> = entries.into_iter().map(|(_, entry)| entry).collect();
        let list = json!({"schemaVersion": 2, "manifests": entries}).to_string();
        registry_server.content.lock().unwrap().objects.insert(tag.into(), list.into_bytes());
        let session = registries.open(&repository, credentials(), SessionPurpose::Pull).unwrap();
        assert_eq!(session.manifest(tag).await.unwrap().config.digest, expected, "{tag}");
    }
    registry_server.stop().await;
}

#[actix_rt::test]
async fn proxy_is_bypassed_for_loopback_registry() {
    let registry_server = Played::start();
    let proxy = Some("http://127.0.0.1:1".to_owned());
    let registries = Registries::new(RegistryOptions { proxy, ..RegistryOptions::default() });
    let session =
        registries.open(&registry_server.repository("app"), credentials(), SessionPurpose::Pull);
    session.unwrap().check_access().await.unwrap();
    registry_server.stop().await;
}

#[actix_rt::test]
async fn registry_behind_proxy_is_verified_with_its_own_ca() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create("cell", &directory.path().join("pki")).unwrap();
    let identity = Identity { cell: "cell".into(), role: Role::Node, id: "registry".into() };
    let names = &["registry.test"];
    let files = authority.issue_files(&identity, names, directory.path(), "registry").unwrap();
    let registry_server = Played::start_with(Some(server_config(&files)));
    let proxy = Some(format!("http://{}", tunnel(registry_server.address.clone()).await));
    let certificates = directory.path().join("certificates");
    let options = RegistryOptions { proxy, certificates, ..RegistryOptions::default() };
    // Create the client before the registry's CA certificate is installed, to test that it is
    // picked up without a restart.
    let registries = Registries::new(options.clone());
    let enter = async || {
        let repository = named("registry.test:5000");
        let session = registries.open(&repository, Credentials::default(), SessionPurpose::Pull);
        session.unwrap().check_access().await.map_err(|error| error.to_string())
    };
    let refused = enter().await.unwrap_err();
    assert!(refused.contains("UnknownIssuer"), "{refused}");
    let registry_certificates = options.certificates.join("registry.test:5000");
    std::fs::create_dir_all(&registry_certificates).unwrap();
    // Start with an empty CA file, then overwrite it in place.
    let empty = std::fs::File::create(registry_certificates.join("ca.crt")).unwrap();
    empty.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    assert!(enter().await.unwrap_err().contains("UnknownIssuer"));
    std::fs::copy(files.ca, registry_certificates.join("ca.crt")).unwrap();
    enter().await.unwrap();
    registry_server.stop().await;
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
                // Ignore errors: a client that does not trust the server's certificate cuts the
                // connection.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}
