//! Tests of the registry client against the fake registry in `testing`.

use super::testing::{Played, credentials};
use super::{Registries, RegistryOptions, SessionPurpose};
use berth_model::BlobDigest;
use berth_model::image::registry::{Credentials, FoundRepository, RegistryErrorKind, Repository};

#[actix_rt::test]
async fn token_request_includes_credentials_and_scopes() {
    let server = Played::start();
    let registries = Registries::new(RegistryOptions::default());
    let open = |credentials, purpose| {
        registries.open(&server.repository("team/app"), credentials, purpose).unwrap()
    };
    open(Credentials::default(), SessionPurpose::Pull).check_access().await.unwrap();
    let purpose = SessionPurpose::Push { related: vec!["other".into()] };
    open(credentials(), purpose).check_access().await.unwrap();
    let tokens = server.content.lock().unwrap().tokens.clone();
    assert_eq!(tokens[0], "nobody service=played&scope=repository%3Ateam%2Fapp%3Apull");
    // The Base64 text encodes the credentials `ann:secret`.
    assert!(tokens[1].starts_with("Basic YW5uOnNlY3JldA== service=played&"), "{tokens:?}");
    assert!(tokens[1].contains("app%3Apull%2Cpush&scope=repository%3Aother%3Apull"), "{tokens:?}");
    server.stop().await;
}

#[actix_rt::test]
async fn registry_cannot_redirect_node_to_another_local_port() {
    let (server, victim) = (Played::start(), Played::start());
    let registries = Registries::new(RegistryOptions::default());
    let address = format!("http://{}/containers/victim/archive?path=/", victim.address);
    let purpose = SessionPurpose::Push { related: vec![] };
    for (via, method) in [("upload", ""), ("redirect", "POST"), ("redirect", "GET"), ("", "token")]
    {
        {
            let mut content = server.content.lock().unwrap();
            content.upload = (via == "upload").then(|| address.clone());
            content.astray = (via != "upload").then(|| (method, address.clone()));
        }
        let repository = server.repository("app");
        let session = registries.open(&repository, credentials(), purpose.clone()).unwrap();
        let refused = match method {
            "GET" | "token" => session.check_access().await.unwrap_err(),
            _ => session.begin(BlobDigest::from_bytes([1; 32]), None).await.err().unwrap(),
        };
        assert!(refused.to_string().contains("which is this host"), "{refused}");
        assert!(!refused.to_string().contains("victim"), "{refused}");
    }
    assert_eq!(victim.take_log(), [""; 0]);
    server.stop().await;
    victim.stop().await;
}

#[actix_rt::test]
async fn errors_use_docker_wording_and_contain_no_secrets() {
    let server = Played::start();
    let registries = Registries::new(RegistryOptions::default());
    let repository = server.repository("app");
    let session = registries.open(&repository, credentials(), SessionPurpose::Pull).unwrap();
    let refused = session.manifest("nope").await.err().unwrap();
    let (_, text) = refused.for_client(&repository, "app:nope");
    assert_eq!(text, "manifest for app:nope not found: manifest unknown: manifest unknown");
    server.stop().await;
    let refused = session.manifest("nope").await.err().unwrap();
    let text = refused.for_client(&repository, "app:nope").1;
    assert!(text.contains("refused") && !text.contains("secret"), "{text}");
    assert!(!text.contains("/v2/"), "{text}");
}

#[actix_rt::test]
async fn search_returns_results_or_reports_lack_of_support() {
    let server = Played::start();
    let registries = Registries::new(RegistryOptions::default());
    let whole = Repository { path: String::new(), name: String::new(), ..server.repository("") };
    let session = registries.open(&whole, credentials(), SessionPurpose::Search).unwrap();
    let refused = session.search("my box", 7).await.unwrap_err();
    let text = format!("{} cannot be searched: Unexpected status code 404", server.address);
    assert_eq!(refused.for_client(&whole, ""), (RegistryErrorKind::Other, text));
    let answer = br#"{"results": [{"name": "box", "star_count": 3, "is_official": true}]}"#;
    server.content.lock().unwrap().objects.insert("search".to_owned(), answer.to_vec());
    let (name, description) = ("box".to_owned(), String::new());
    let found = FoundRepository { name, description, stars: 3, official: true };
    assert_eq!(session.search("my box", 7).await.unwrap(), [found]);
    assert_eq!(server.count("GET /v1/search?q=my+box&n=7"), 2);
    {
        let content = server.content.lock().unwrap();
        // The credentials `ann:secret` are sent up front, before any authentication challenge.
        assert_eq!(content.shown[0], "Basic YW5uOnNlY3JldA==");
        assert!(content.tokens[0].contains("scope=registry%3Acatalog%3Asearch"));
    }
    server.stop().await;
}

#[test]
fn docker_hub_search_bypasses_mirrors() {
    let mirrors = vec!["https://mirror.example".to_owned()];
    let registries = Registries::new(RegistryOptions { mirrors, ..RegistryOptions::default() });
    let routes = registries.routes("docker.io", &SessionPurpose::Search).unwrap();
    let bases: Vec<&str> = routes.iter().map(|way| &way.base[..]).collect();
    assert_eq!(bases, ["https://index.docker.io"]);
}

#[actix_rt::test]
async fn manifest_with_wrong_digest_is_refused() {
    let server = Played::start();
    let digest = server.add_blob(b"{}");
    server.content.lock().unwrap().objects.insert(digest.to_string(), b"{ }".to_vec());
    let registries = Registries::new(RegistryOptions::default());
    let repository = server.repository("app");
    let session =
        registries.open(&repository, Credentials::default(), SessionPurpose::Pull).unwrap();
    let refused = session.manifest(&digest.to_string()).await.err().unwrap();
    assert!(refused.to_string().contains("does not have the digest"), "{refused}");
    server.stop().await;
}
