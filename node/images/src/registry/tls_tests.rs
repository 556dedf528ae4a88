//! Certificates in a registry's `certs.d` directory.

use super::route_tests::{named, tunnel};
use super::testing::Played;
use super::{Registries, RegistryOptions, SessionPurpose};
use berth_model::image::registry::Credentials;
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use std::sync::Arc;

const NAME: &str = "registry.test";

struct SelfSigned {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

fn self_signed(name: &str, change: impl FnOnce(&mut CertificateParams)) -> SelfSigned {
    let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
    parameters.distinguished_name.push(DnType::CommonName, name);
    change(&mut parameters);
    let key = KeyPair::generate().unwrap();
    SelfSigned { certificate: parameters.self_signed(&key).unwrap(), key }
}

/// Marks the certificate as a CA, as `openssl req -x509` does.
fn make_ca(parameters: &mut CertificateParams) {
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

/// Contacts a registry that presents the certificate `server` and requires `client`, with `files`
/// in its `certs.d` directory. The registry is reached by name through a proxy, because
/// certificates are not verified on loopback.
async fn check(
    server: &SelfSigned,
    client: Option<&SelfSigned>,
    files: &[(&str, String)],
) -> Result<(), String> {
    let provider = Arc::new(ring::default_provider());
    let verifier = client.map_or_else(WebPkiClientVerifier::no_client_auth, |client| {
        let mut roots = RootCertStore::empty();
        roots.add(client.certificate.der().clone()).unwrap();
        WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build().unwrap()
    });
    let key = PrivateKeyDer::Pkcs8(server.key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![server.certificate.der().clone()], key);
    let registry_server = Played::start_with(Some(config.unwrap()));
    let (certificates, registry) = (tempfile::tempdir().unwrap(), format!("{NAME}:5000"));
    let directory = certificates.path().join(&registry);
    std::fs::create_dir(&directory).unwrap();
    for (name, content) in files {
        std::fs::write(directory.join(name), content).unwrap();
    }
    let registries = Registries::new(RegistryOptions {
        proxy: Some(format!("http://{}", tunnel(registry_server.address.clone()).await)),
        certificates: certificates.path().to_owned(),
        ..RegistryOptions::default()
    });
    let enter = async {
        registries
            .open(&named(&registry), Credentials::default(), SessionPurpose::Pull)?
            .check_access()
            .await
    };
    let outcome = enter.await.map_err(|error| error.to_string());
    registry_server.stop().await;
    outcome
}

#[actix_rt::test]
async fn self_signed_server_certificate_is_checked_for_name_validity_and_purpose() {
    let trusting = |one: &SelfSigned| [("ca.crt", one.certificate.pem())];
    let server = self_signed(NAME, make_ca);
    check(&server, None, &trusting(&server)).await.unwrap();
    let impostor = check(&self_signed(NAME, make_ca), None, &trusting(&server)).await.unwrap_err();
    assert!(impostor.contains("invalid peer certificate"), "{impostor}");
    let year = |year| rcgen::date_time_ymd(year, 1, 1);
    let for_clients = vec![ExtendedKeyUsagePurpose::ClientAuth];
    for (server, expected) in [
        (self_signed("other.test", make_ca), "not valid for name"),
        (self_signed(NAME, |parameters| parameters.not_after = year(2000)), "Expired"),
        (self_signed(NAME, |parameters| parameters.not_before = year(4000)), "NotValidYet"),
        (self_signed(NAME, |parameters| parameters.extended_key_usages = for_clients), "Purpose"),
    ] {
        let refused = check(&server, None, &trusting(&server)).await.unwrap_err();
        assert!(refused.contains(expected), "{expected}: {refused}");
    }
}

#[actix_rt::test]
async fn client_certificate_matching_requested_issuer_is_presented() {
    let [server, other, client] = [NAME, "other", "client"].map(|name| self_signed(name, |_| ()));
    let files = [
        ("ca.crt", server.certificate.pem()),
        ("a.cert", other.certificate.pem()),
        ("a.key", other.key.serialize_pem()),
        ("b.cert", client.certificate.pem()),
        ("b.key", client.key.serialize_pem()),
    ];
    check(&server, Some(&client), &files).await.unwrap();
    assert!(check(&server, Some(&client), &files[..3]).await.is_err());
    let keyless = check(&server, None, &files[..2]).await.unwrap_err();
    assert!(keyless.contains("a.key") && keyless.contains("`.crt`"), "{keyless}");
    let mixed = [files[1].clone(), ("a.key", client.key.serialize_pem())];
    let mixed = check(&server, None, &mixed).await.unwrap_err();
    assert!(mixed.ends_with("a.key is not its key"), "{mixed}");
}
