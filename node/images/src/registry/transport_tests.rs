//! Redirects, retries and fallbacks, against registries on loopback.

use super::testing::{Played, credentials};
use super::{
    Descriptor, Registries, RegistryOptions, RegistrySession, SessionPurpose, UploadStart,
};
use berth_model::BlobDigest;
use std::convert::Infallible;

const DIGEST: BlobDigest = BlobDigest::from_bytes([1; 32]);
const RETRY_NOW: Option<(&str, &str)> = Some(("retry-after", "0"));

fn open(registry: &Played, insecure: &[&str], purpose: SessionPurpose) -> RegistrySession {
    let insecure = insecure.iter().map(|entry| (*entry).to_owned()).collect();
    let registries = Registries::new(RegistryOptions { insecure, ..RegistryOptions::default() });
    registries.open(&registry.repository("app"), credentials(), purpose).unwrap()
}

fn push() -> SessionPurpose {
    SessionPurpose::Push { related: vec!["other".into()] }
}

#[actix_rt::test]
async fn redirects_within_storage_host_are_followed_without_credentials() {
    let (registry, storage) = (Played::start(), Played::start());
    let location = format!("http://{}/bucket/data?signature=a", storage.address);
    registry.script("/blobs/", 9, 307, Some(("location", &location)));
    storage.script("/bucket/", 1, 302, Some(("location", "/downloads/data")));
    storage.script("/downloads/", 1, 200, None);
    let refused = open(&registry, &[], SessionPurpose::Pull).blob(DIGEST, 0).await.unwrap_err();
    let advice = format!("add `{}` to the node's `registries.insecure`", storage.address);
    assert!(refused.to_string().ends_with(&advice), "{refused}");

    let session = open(&registry, &[&storage.address], SessionPurpose::Pull);
    session.check_access().await.unwrap();
    session.blob(DIGEST, 0).await.unwrap();
    assert!(registry.take_log().last().unwrap().ends_with("+credentials"));
    assert_eq!(storage.take_log(), ["GET /bucket/data?signature=a", "GET /downloads/data"]);
    registry.stop().await;
    storage.stop().await;
}

#[actix_rt::test]
async fn blob_redirect_to_another_loopback_registry_is_followed() {
    let (registry, other) = (Played::start(), Played::start());
    let path = format!("/v2/app/blobs/{DIGEST}");
    registry.script(&path, 1, 307, Some(("location", &format!("http://{}{path}", other.address))));
    other.script(&path, 1, 200, None);
    open(&registry, &[], SessionPurpose::Pull).blob(DIGEST, 0).await.unwrap();
    assert_eq!(other.take_log(), [format!("GET {path}")]);
    registry.stop().await;
    other.stop().await;
}

#[actix_rt::test]
async fn redirected_upload_keeps_its_body_and_redirect_loop_ends() {
    let registry = Played::start();
    registry.script("PUT /upload/1", 1, 307, Some(("location", "/upload/2")));
    let session = open(&registry, &[], push());
    let UploadStart::Upload(url) = session.begin(DIGEST, None).await.unwrap() else {
        panic!("mounted")
    };
    let body = || futures_util::stream::iter([Ok::<_, Infallible>(bytes::Bytes::from("abc"))]);
    session.upload(&url, DIGEST, 3, body).await.unwrap();
    assert_eq!(registry.content.lock().unwrap().objects["2"], b"abc");
    registry.script("GET /v2/", 99, 302, Some(("location", "/v2/")));
    let refused = session.check_access().await.unwrap_err();
    assert_eq!(refused.to_string(), "the registry redirects more than 10 times");
    registry.stop().await;
}

#[actix_rt::test]
async fn token_manifest_and_config_requests_are_retried_while_registry_is_busy() {
    let registry = Played::start();
    let config = registry.add_blob(b"{}");
    let manifest = serde_json::json!({"config": {"digest": config, "size": 2}, "layers": []});
    let manifest = registry.add_blob(manifest.to_string().as_bytes()).to_string();
    registry.script("/token", 1, 503, RETRY_NOW);
    registry.script("/manifests/", 2, 429, RETRY_NOW);
    registry.script("/blobs/", 1, 502, RETRY_NOW);
    let session = open(&registry, &[], SessionPurpose::Pull);
    let found = session.manifest(&manifest).await.unwrap();
    assert_eq!(session.small_blob(&found.config).await.unwrap(), b"{}");
    assert!(registry.content.lock().unwrap().scripted.iter().all(|one| one.times == 0));
    registry.stop().await;
}

#[actix_rt::test]
async fn retries_are_limited_and_long_retry_after_is_reported() {
    let registry = Played::start();
    let session = open(&registry, &[], SessionPurpose::Pull);
    registry.script("/manifests/a", 99, 503, RETRY_NOW);
    assert!(session.manifest("a").await.is_err());
    assert_eq!(registry.take_log().len(), 5);
    registry.script("/manifests/b", 99, 429, Some(("retry-after", "3600")));
    let refused = session.manifest("b").await.err().unwrap().to_string();
    assert!(refused.ends_with("429 Too Many Requests; retry after 3600 seconds"), "{refused}");
    assert_eq!(registry.take_log().len(), 1);
    registry.stop().await;
}

#[actix_rt::test]
async fn truncated_config_download_is_retried() {
    let registry = Played::start();
    let config = vec![b' '; 200_000];
    let digest = registry.add_blob(&config);
    registry.content.lock().unwrap().fragile = Some(digest.to_string());
    let session = open(&registry, &[], SessionPurpose::Pull);
    assert!(session.small_blob(&Descriptor::new("", digest, 200_000)).await.unwrap() == config);
    assert_eq!(registry.count("/blobs/"), 2);
    registry.stop().await;
}

#[actix_rt::test]
async fn denied_mount_falls_back_to_upload() {
    for (request, status) in [("mount=", 401), ("mount=", 403), ("mount=", 404), ("%3Aother", 403)]
    {
        let registry = Played::start();
        let challenge = format!("Bearer realm=\"http://{}/token\"", registry.address);
        registry.script(request, 99, status, Some(("www-authenticate", &challenge)));
        let upload_start = open(&registry, &[], push()).begin(DIGEST, Some("other")).await;
        assert!(
            matches!(upload_start, Ok(UploadStart::Upload(_))),
            "{request} {status}: {:?}",
            upload_start.err()
        );
        assert!(registry.content.lock().unwrap().scripted[0].times < 99);
        registry.stop().await;
    }
}

#[actix_rt::test]
async fn blob_counts_as_absent_if_lookup_is_forbidden() {
    let registry = Played::start();
    registry.script("HEAD ", 1, 403, None);
    assert!(!open(&registry, &[], push()).has_blob(registry.add_blob(b"a")).await.unwrap());
    registry.stop().await;
}

#[actix_rt::test]
async fn plain_http_is_used_only_if_registry_name_resolves_into_insecure_network() {
    let routes = |insecure: &[&str]| {
        let insecure = insecure.iter().map(|entry| (*entry).to_owned()).collect();
        let options = RegistryOptions { insecure, ..RegistryOptions::default() };
        Registries::new(options).routes("registry.example", &SessionPurpose::Pull).unwrap()
    };
    assert_eq!(routes(&["other.example"]).len(), 1);
    for (networks, expected) in [(["127.0.0.0/8", "::1/128"], true), (["10.0.0.0/8"; 2], false)] {
        let mut routes = routes(&networks);
        let summary: Vec<_> =
            routes.iter().map(|route| (&route.base[..5], route.by_address)).collect();
        assert_eq!(summary, [("https", false), ("https", true), ("http:", true)]);
        // `localhost` is the only name that resolves on every host.
        routes[2].base = "http://localhost".to_owned();
        assert_eq!(routes[2].is_allowed().await, expected, "{networks:?}");
    }
}
