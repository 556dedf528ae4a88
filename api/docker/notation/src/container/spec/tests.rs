//! Tests of merging the client's options with the image's config.

use super::*;
use crate::container::request::CreateRequest;
use crate::fixtures::CLI_28_BODIES;
use berth_model::guest::TmpfsMount;
use berth_model::{EndpointId, ImageId, Meta, Timestamp};
use proptest::prelude::*;

pub fn image(config: ImageConfig) -> Image {
    Image {
        id: ImageId::from_bytes([1; 32]),
        references: ["busybox:latest".to_owned()].into(),
        config,
        document: r#"{"created":"2024-01-02T03:04:05Z","config":{}}"#.to_owned(),
        size: Bytes::mib(4),
        layers: Vec::new(),
        datastores: BTreeSet::new(),
        tagged_at: Timestamp(1_000),
        removed: false,
        meta: Meta {
            endpoint: EndpointId::from_bytes([9; 16]),
            created: 1,
            modified: 1,
            created_at: Timestamp(1_000),
            labels: BTreeMap::new(),
        },
    }
}

pub fn merged(options: ContainerOptions, config: ImageConfig) -> Result<Merged, Invalid> {
    merge(
        ContainerId::from_bytes([7; 32]),
        options,
        &image(config),
        "busybox",
        &EndpointDefaults::default(),
        PlacementScope::default(),
        String::new(),
    )
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Merges a client's entrypoint and command with an image whose entrypoint is `e` and whose command
/// is `c`.
fn check(entrypoint: Option<&[&str]>, command: &str) -> String {
    let options = ContainerOptions {
        entrypoint: entrypoint.map(|all| all.iter().map(|w| (*w).to_owned()).collect()),
        command: words(command),
        ..ContainerOptions::default()
    };
    let config =
        ImageConfig { entrypoint: words("e"), command: words("c"), ..ImageConfig::default() };
    match merged(options, config) {
        Ok(done) => format!("{:?} {:?}", done.spec.entrypoint, done.spec.command),
        Err(error) => error.to_string(),
    }
}

#[test]
fn client_entrypoint_discards_image_command() {
    assert_eq!(check(None, ""), r#"["e"] ["c"]"#);
    assert_eq!(check(None, "x"), r#"["e"] ["x"]"#);
    assert_eq!(check(Some(&["s"]), ""), r#"["s"] []"#);
    assert_eq!(check(Some(&["s"]), "x"), r#"["s"] ["x"]"#);
    assert_eq!(check(Some(&[]), "x"), r#"[] ["x"]"#);
    assert_eq!(check(Some(&[""]), "x"), r#"[] ["x"]"#);
    assert_eq!(check(Some(&[""]), ""), "no command specified");
}

#[test]
fn client_environment_overrides_image_environment() {
    let image = words("A=1 B=2 C=3");
    assert_eq!(environment(&image, &words("B=x D=4 C")), words("A=1 B=x D=4"));
}

#[test]
fn unset_options_are_inherited_from_image() {
    let config = ImageConfig {
        command: words("c"),
        user: "u".into(),
        working_directory: "/w".into(),
        stop_signal: Some("SIGQUIT".into()),
        volumes: words("/data"),
        ..ImageConfig::default()
    };
    let spec = merged(ContainerOptions::default(), config.clone()).unwrap();
    assert_eq!((spec.spec.user.as_str(), spec.spec.working_directory.as_str()), ("u", "/w"));
    assert_eq!((spec.spec.stop_signal, spec.spec.stop_timeout_seconds), (3, Some(10)));
    assert_eq!(spec.spec.hostname, "070707070707");
    assert_eq!(spec.warnings.len(), 1, "{:?}", spec.warnings);
    let own = ContainerOptions {
        user: "v".into(),
        working_directory: "/x".into(),
        stop_signal: Some(9),
        stop_timeout: Some(FOR_EVER),
        hostname: "ship".into(),
        ..ContainerOptions::default()
    };
    let spec = merged(own, config).unwrap().spec;
    assert_eq!((spec.user.as_str(), spec.working_directory.as_str()), ("v", "/x"));
    assert_eq!((spec.stop_signal, spec.stop_timeout_seconds), (9, Some(FOR_EVER)));
    assert_eq!(spec.hostname, "ship");
}

#[test]
fn delta_disk_size_defaults_to_endpoint_setting() {
    let defaults = EndpointDefaults { disk: Bytes::gib(3), ..EndpointDefaults::default() };
    let (id, image) = (ContainerId::from_bytes([7; 32]), image(ImageConfig::default()));
    for (disk, gib) in [(None, 3), (Some(DiskSize(Bytes::gib(5))), 5)] {
        let options = ContainerOptions { command: words("c"), disk, ..ContainerOptions::default() };
        let done = merge(
            id,
            options,
            &image,
            "busybox",
            &defaults,
            PlacementScope::default(),
            String::new(),
        );
        assert_eq!(done.unwrap().spec.demand.disk, Bytes::gib(gib));
    }
}

#[test]
fn unmounted_image_volumes_become_directories_on_delta_disk() {
    let volume = r#"{"volume":"volume-07070707070707070707070707070707","path":"/a","read_only":false,"copy":true}"#;
    let config = ImageConfig {
        command: words("c"),
        volumes: vec!["/a/".into(), "/run".into(), "b".into(), "/".into(), volume.into()],
        ..ImageConfig::default()
    };
    let confinement =
        Confinement { tmpfs: vec![TmpfsMount::new("/run/")], ..Confinement::default() };
    let options = ContainerOptions {
        volumes: vec![volume.into()],
        confinement,
        ..ContainerOptions::default()
    };
    let merged = merged(options, config).unwrap();
    assert_eq!(merged.spec.mounted().len(), 1);
    let own = ["/b".to_owned(), format!("/{volume}"), volume.to_owned()];
    assert_eq!(merged.spec.volumes, own);
    assert!(merged.warnings[0].starts_with("volume /b is stored in"), "{:?}", merged.warnings);
}

#[test]
fn invalid_workdir_command_environment_and_hostname_are_refused() {
    let command = || ImageConfig { command: words("c"), ..ImageConfig::default() };
    let refused = |options: ContainerOptions| merged(options, command()).unwrap_err().to_string();
    let text =
        refused(ContainerOptions { working_directory: "x".into(), ..ContainerOptions::default() });
    assert!(text.contains("needs to be an absolute path"), "{text}");
    let text =
        refused(ContainerOptions { command: vec!["a\0b".into()], ..ContainerOptions::default() });
    assert!(text.contains("zero byte"), "{text}");
    let text =
        refused(ContainerOptions { environment: vec!["=x".into()], ..ContainerOptions::default() });
    assert!(text.starts_with("invalid environment variable"), "{text}");
    let text = refused(ContainerOptions { hostname: "a b".into(), ..ContainerOptions::default() });
    assert!(text.starts_with("invalid hostname"), "{text}");
}

#[test]
fn too_small_memory_or_disk_is_refused() {
    let command = || ImageConfig { command: words("c"), ..ImageConfig::default() };
    let memory = |bytes| ContainerOptions { memory: Some(bytes), ..ContainerOptions::default() };
    let disk =
        |bytes| ContainerOptions { disk: Some(DiskSize(bytes)), ..ContainerOptions::default() };
    for small in [memory(Bytes(1)), memory(Bytes::mib(5)), disk(Bytes::kib(1))] {
        assert!(merged(small, command()).is_err());
    }
    for enough in [memory(Bytes::mib(6)), disk(Bytes::mib(16))] {
        assert!(merged(enough, command()).is_ok());
    }
}

#[test]
fn swap_and_unknown_health_check_produce_warnings() {
    let health = serde_json::from_value(serde_json::json!({"Test": ["FROB"]})).unwrap();
    let options =
        ContainerOptions { command: words("c"), swap: true, health, ..ContainerOptions::default() };
    let merged = merged(options, ImageConfig::default()).unwrap();
    assert_eq!(merged.spec.health, None);
    let [swap, health] = &merged.warnings[..] else { panic!("{:?}", merged.warnings) };
    assert!(swap.ends_with("Memory limited without swap."), "{swap}");
    assert!(health.starts_with("Unknown healthcheck type 'FROB'"), "{health}");
}

#[test]
fn docker_cli_create_bodies_merge_into_specs() {
    for body in CLI_28_BODIES {
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        let checked = crate::fields::check_container_create(body).unwrap();
        let options = CreateRequest::read(checked).unwrap().options().unwrap();
        let config = ImageConfig { command: words("sh"), ..ImageConfig::default() };
        merged(options, config).unwrap();
    }
}

proptest! {
    /// Compares the environment merge with inserts into a `BTreeMap`: a later entry wins, a name
    /// without `=` removes the variable, and names stay unique.
    #[test]
    fn environment_merge_behaves_like_map_inserts_and_removals(
        image in proptest::collection::vec("[A-C]=[a-z]", 0..3),
        client in proptest::collection::vec("[A-E](=[a-z])?", 0..8),
    ) {
        let mut seen = BTreeSet::new();
        let image: Vec<String> =
            image.into_iter().filter(|e| seen.insert(e[..1].to_owned())).collect();
        let merged = environment(&image, &client);
        let mut model: BTreeMap<String, String> = BTreeMap::new();
        for entry in image.iter().chain(&client) {
            match entry.split_once('=') {
                Some((name, value)) => { model.insert(name.into(), value.into()); }
                None => { model.remove(entry); }
            }
        }
        let found: BTreeMap<String, String> = merged
            .iter()
            .map(|e| e.split_once('=').expect("every entry has a value"))
            .map(|(n, v)| (n.into(), v.into()))
            .collect();
        prop_assert_eq!(found.len(), merged.len());
        prop_assert_eq!(found, model);
    }
}
