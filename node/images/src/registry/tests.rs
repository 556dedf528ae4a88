//! Tests of the registry client against the fake registry in `testing`.

use super::testing::{Played, credentials};
use super::{Registries, RegistryOptions, SessionPurpose};
use berth_model::BlobDigest;
use berth_model::image::registry::{Credentials, FoundRepository, RegistryErrorKind, Repository};

#[actix_rt::test]
async fn who_asks_for_a_token_says_who_and_what_for() {
    let played = Played::start();
    let registries = Registries::new(RegistryOptions::default());
    let open = |credentials, purpose| {
        registries.open(&played.repository("team/app"), credentials, purpose).unwrap()
    };
    open(Credentials::default(), SessionPurpose::Pull).enter().await.unwrap();
    let purpose = SessionPurpose::Push { related: vec!["other".into()] };
    open(credentials(), purpose).enter().await.unwrap();
    let tokens = played.content.lock().unwrap().tokens.clone();
    assert_eq!(tokens[0], "nobody service=played&scope=repository%3Ateam%2Fapp%3Apull");
    // ann:secret
    assert!(tokens[1].starts_with("Basic YW5uOnNlY3JldA== service=played&"), "{tokens:?}");
    assert!(tokens[1].contains("app%3Apull%2Cpush&scope=repository%3Aother%3Apull"), "{tokens:?}");
    played.stop().await;
}

#[actix_rt::test]
async fn no_registry_leads_the_node_to_another_listener_of_its_host() {
    let (played, victim) = (Played::start(), Played::start());
    let registries = Registries::new(RegistryOptions::default());
    let address = format!("http://{}/containers/victim/archive?path=/", victim.address);
    let purpose = SessionPurpose::Push { related: vec![] };
    for (way, word) in [("upload", ""), ("redirect", "POST"), ("redirect", "GET"), ("", "token")] {
        {
            let mut content = played.content.lock().unwrap();
            content.upload = (way == "upload").then(|| address.clone());
            content.astray = (way != "upload").then(|| (word, address.clone()));
        }
        let repository = played.repository("app");
        let session = registries.open(&repository, credentials(), purpose.clone()).unwrap();
        let refused = match word {
            "GET" | "token" => session.enter().await.unwrap_err(),
            _ => session.begin(BlobDigest::from_bytes([1; 32]), None).await.err().unwrap(),
        };
        assert!(refused.to_string().contains("which is this host"), "{refused}");
        assert!(!refused.to_string().contains("victim"), "{refused}");
    }
    assert_eq!(victim.take_log(), [""; 0]);
    played.stop().await;
    victim.stop().await;
}

#[actix_rt::test]
async fn what_is_missing_is_said_in_docker_s_words_and_no_secret_with_it() {
    let played = Played::start();
    let registries = Registries::new(RegistryOptions::default());
    let repository = played.repository("app");
    let session = registries.open(&repository, credentials(), SessionPurpose::Pull).unwrap();
    let refused = session.manifest("nope").await.err().unwrap();
    let (_, text) = refused.told(&repository, "app:nope");
    assert_eq!(text, "manifest for app:nope not found: manifest unknown: manifest unknown");
    played.stop().await;
    let refused = session.manifest("nope").await.err().unwrap();
    let text = refused.told(&repository, "app:nope").1;
    assert!(text.contains("refused") && !text.contains("secret"), "{text}");
    assert!(!text.contains("/v2/"), "{text}");
}

#[actix_rt::test]
async fn a_registry_is_searched_or_says_that_it_cannot_be() {
    let played = Played::start();
    let registries = Registries::new(RegistryOptions::default());
    let whole = Repository { path: String::new(), name: String::new(), ..played.repository("") };
    let session = registries.open(&whole, credentials(), SessionPurpose::Search).unwrap();
    let refused = session.search("my box", 7).await.unwrap_err();
    let text = format!("{} cannot be searched: Unexpected status code 404", played.address);
    assert_eq!(refused.told(&whole, ""), (RegistryErrorKind::Other, text));
    let answer = br#"{"results": [{"name": "box", "star_count": 3, "is_official": true}]}"#;
    played.content.lock().unwrap().objects.insert("search".to_owned(), answer.to_vec());
    let (name, description) = ("box".to_owned(), String::new());
    let found = FoundRepository { name, description, stars: 3, official: true };
    assert_eq!(session.search("my box", 7).await.unwrap(), [found]);
    assert_eq!(played.count("GET /v1/search?q=my+box&n=7"), 2);
    {
        let content = played.content.lock().unwrap();
        // ann:secret, sent without a challenge.
        assert_eq!(content.shown[0], "Basic YW5uOnNlY3JldA==");
        assert!(content.tokens[0].contains("scope=registry%3Acatalog%3Asearch"));
    }
    played.stop().await;
}

#[test]
fn docker_hub_is_searched_itself_and_no_mirror() {
    let mirrors = vec!["https://mirror.example".to_owned()];
    let registries = Registries::new(RegistryOptions { mirrors, ..RegistryOptions::default() });
    let ways = registries.routes("docker.io", &SessionPurpose::Search).unwrap();
    let bases: Vec<&str> = ways.iter().map(|way| &way.base[..]).collect();
    assert_eq!(bases, ["https://index.docker.io"]);
}

#[actix_rt::test]
async fn a_manifest_that_is_not_its_digest_is_refused() {
    let played = Played::start();
    let digest = played.hold(b"{}");
    played.content.lock().unwrap().objects.insert(digest.to_string(), b"{ }".to_vec());
    let registries = Registries::new(RegistryOptions::default());
    let repository = played.repository("app");
    let session =
        registries.open(&repository, Credentials::default(), SessionPurpose::Pull).unwrap();
    let refused = session.manifest(&digest.to_string()).await.err().unwrap();
    assert!(refused.to_string().contains("does not have the digest"), "{refused}");
    played.stop().await;
}
