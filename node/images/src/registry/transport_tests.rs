//! Redirects, retries and fallbacks, against registries on loopback.

use super::testing::{Played, credentials};
use super::{
    Descriptor, Registries, RegistryOptions, RegistrySession, SessionPurpose, UploadStart,
};
use berth_model::BlobDigest;
use std::convert::Infallible;

const DIGEST: BlobDigest = BlobDigest::from_bytes([1; 32]);
const AT_ONCE: Option<(&str, &str)> = Some(("retry-after", "0"));

fn open(registry: &Played, insecure: &[&str], purpose: SessionPurpose) -> RegistrySession {
    let insecure = insecure.iter().map(|entry| (*entry).to_owned()).collect();
    let registries = Registries::new(RegistryOptions { insecure, ..RegistryOptions::default() });
    registries.open(&registry.repository("app"), credentials(), purpose).unwrap()
}

fn push() -> SessionPurpose {
    SessionPurpose::Push { related: vec!["other".into()] }
}

#[actix_rt::test]
async fn storage_that_redirects_to_itself_is_followed_and_sees_no_credentials() {
    let (registry, storage) = (Played::start(), Played::start());
    let location = format!("http://{}/bucket/data?signature=a", storage.address);
    registry.script("/blobs/", 9, 307, Some(("location", &location)));
    storage.script("/bucket/", 1, 302, Some(("location", "/downloads/data")));
    storage.script("/downloads/", 1, 200, None);
    let refused = open(&registry, &[], SessionPurpose::Pull).blob(DIGEST, 0).await.unwrap_err();
    let advice = format!("add `{}` to the node's `registries.insecure`", storage.address);
    assert!(refused.to_string().ends_with(&advice), "{refused}");

    let session = open(&registry, &[&storage.address], SessionPurpose::Pull);
    session.enter().await.unwrap();
    session.blob(DIGEST, 0).await.unwrap();
    assert!(registry.take_log().last().unwrap().ends_with("+credentials"));
    assert_eq!(storage.take_log(), ["GET /bucket/data?signature=a", "GET /downloads/data"]);
    registry.stop().await;
    storage.stop().await;
}

#[actix_rt::test]
async fn a_blob_is_followed_to_another_registry_on_loopback() {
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
async fn a_redirected_upload_keeps_its_body_and_a_redirect_loop_ends() {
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
    let refused = session.enter().await.unwrap_err();
    assert_eq!(refused.to_string(), "the registry redirects more than 10 times");
    registry.stop().await;
}

#[actix_rt::test]
async fn tokens_manifests_and_configs_are_requested_again_while_the_registry_is_busy() {
    let registry = Played::start();
    let config = registry.hold(b"{}");
    let manifest = serde_json::json!({"config": {"digest": config, "size": 2}, "layers": []});
    let manifest = registry.hold(manifest.to_string().as_bytes()).to_string();
    registry.script("/token", 1, 503, AT_ONCE);
    registry.script("/manifests/", 2, 429, AT_ONCE);
    registry.script("/blobs/", 1, 502, AT_ONCE);
    let session = open(&registry, &[], SessionPurpose::Pull);
    let found = session.manifest(&manifest).await.unwrap();
    assert_eq!(session.small_blob(&found.config).await.unwrap(), b"{}");
    assert!(registry.content.lock().unwrap().scripted.iter().all(|one| one.times == 0));
    registry.stop().await;
}

#[actix_rt::test]
async fn retries_are_limited_and_a_long_wait_is_reported() {
    let registry = Played::start();
    let session = open(&registry, &[], SessionPurpose::Pull);
    registry.script("/manifests/a", 99, 503, AT_ONCE);
    assert!(session.manifest("a").await.is_err());
    assert_eq!(registry.take_log().len(), 5);
    registry.script("/manifests/b", 99, 429, Some(("retry-after", "3600")));
    let refused = session.manifest("b").await.err().unwrap().to_string();
    assert!(refused.ends_with("429 Too Many Requests; retry after 3600 seconds"), "{refused}");
    assert_eq!(registry.take_log().len(), 1);
    registry.stop().await;
}

#[actix_rt::test]
async fn a_config_whose_body_is_cut_off_is_requested_again() {
    let registry = Played::start();
    let config = vec![b' '; 200_000];
    let digest = registry.hold(&config);
    registry.content.lock().unwrap().fragile = Some(digest.to_string());
    let session = open(&registry, &[], SessionPurpose::Pull);
    assert!(session.small_blob(&Descriptor::new("", digest, 200_000)).await.unwrap() == config);
    assert_eq!(registry.count("/blobs/"), 2);
    registry.stop().await;
}

#[actix_rt::test]
async fn a_denied_mount_becomes_an_upload() {
    for (request, status) in [("mount=", 401), ("mount=", 403), ("mount=", 404), ("%3Aother", 403)]
    {
        let registry = Played::start();
        let challenge = format!("Bearer realm=\"http://{}/token\"", registry.address);
        registry.script(request, 99, status, Some(("www-authenticate", &challenge)));
        let begun = open(&registry, &[], push()).begin(DIGEST, Some("other")).await;
        assert!(
            matches!(begun, Ok(UploadStart::Upload(_))),
            "{request} {status}: {:?}",
            begun.err()
        );
        assert!(registry.content.lock().unwrap().scripted[0].times < 99);
        registry.stop().await;
    }
}

#[actix_rt::test]
async fn a_blob_that_may_not_be_looked_up_counts_as_absent() {
    let registry = Played::start();
    registry.script("HEAD ", 1, 403, None);
    assert!(!open(&registry, &[], push()).has_blob(registry.hold(b"a")).await.unwrap());
    registry.stop().await;
}

#[actix_rt::test]
async fn a_name_is_insecure_only_if_it_resolves_into_an_insecure_network() {
    let ways = |insecure: &[&str]| {
        let insecure = insecure.iter().map(|entry| (*entry).to_owned()).collect();
        let options = RegistryOptions { insecure, ..RegistryOptions::default() };
        Registries::new(options).routes("registry.example", &SessionPurpose::Pull).unwrap()
    };
    assert_eq!(ways(&["other.example"]).len(), 1);
    for (networks, expected) in [(["127.0.0.0/8", "::1/128"], true), (["10.0.0.0/8"; 2], false)] {
        let mut ways = ways(&networks);
        let shown: Vec<_> = ways.iter().map(|way| (&way.base[..5], way.by_address)).collect();
        assert_eq!(shown, [("https", false), ("https", true), ("http:", true)]);
        // `localhost` is the only name that resolves on every host.
        ways[2].base = "http://localhost".to_owned();
        assert_eq!(ways[2].is_allowed().await, expected, "{networks:?}");
    }
}
