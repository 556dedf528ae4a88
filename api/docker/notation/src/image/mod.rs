//! Images as `docker images`, `docker history` and `docker image inspect` show them.

pub mod image_config;
pub mod platform;
pub mod reference;
pub mod search;
pub mod transfer;

use super::filter::Filters;
use super::{Invalid, time};
use crate::version::ApiVersion;
use berth_model::image::ImageLayer;
use berth_model::{Bytes, Image, ImageId, LayerId, Timestamp};
use bollard_stubs::models::{
    DriverData, ImageConfig, ImageInspect, ImageInspectRootFs, ImageSummary,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Filters that `GET /images/json` supports.
pub const FILTERS: &[&str] = &["before", "dangling", "label", "reference", "since", "until"];

/// Returns the creation time from the image's config document, or else from its metadata.
pub fn created(image: &Image) -> Timestamp {
    document(image)["created"]
        .as_str()
        .and_then(|text| time::parse_ns("created", text).ok().flatten())
        .map_or(image.meta.created_at, |ns| Timestamp(ns / 1_000_000))
}

fn document(image: &Image) -> Value {
    serde_json::from_str(&image.document).unwrap_or(Value::Null)
}

/// Returns the images that match `filters`, newest first. `lookup` resolves the image name in a
/// `before` or `since` filter.
pub fn select<'a>(
    images: impl Iterator<Item = &'a Image>,
    filters: &Filters,
    now: Timestamp,
    lookup: impl Fn(&str) -> Option<&'a Image>,
) -> Result<Vec<&'a Image>, Invalid> {
    let creation_times = |name: &str| -> Result<Vec<Timestamp>, Invalid> {
        let time_of = |wanted: &String| match lookup(wanted) {
            Some(image) => Ok(created(image)),
            None => Err(Invalid::NotFound(format!("No such image: {wanted}"))),
        };
        filters.values(name).iter().map(time_of).collect()
    };
    // An image must satisfy every value of a time filter.
    let mut upper_bounds = creation_times("before")?;
    for text in filters.values("until") {
        upper_bounds.extend(time::moment("until", text, now)?);
    }
    let (before, since) =
        (upper_bounds.into_iter().min(), creation_times("since")?.into_iter().max());
    let dangling = filters.boolean("dangling")?;
    let mut selected: Vec<(Timestamp, &Image)> = images
        .filter(|image| {
            dangling.is_none_or(|wanted| {
                let first_name =
                    if wanted { image.tags().next() } else { image.references.first() };
                first_name.is_none() == wanted
            })
        })
        .filter(|image| filters.pass_labels(&image.config.labels))
        .filter(|image| {
            filters.pass("reference", |pattern| {
                image.references.iter().any(|reference| reference_matches(reference, pattern))
            })
        })
        // Apply the time filters last, because `created` is expensive: it parses the image's JSON
        // config.
        .map(|image| (created(image), image))
        .filter(|(created, _)| before.is_none_or(|bound| *created < bound))
        .filter(|(created, _)| since.is_none_or(|bound| *created > bound))
        .collect();
    selected.sort_by_key(|(created, image)| (std::cmp::Reverse(*created), image.id));
    Ok(selected.into_iter().map(|(_, image)| image).collect())
}

/// Matches a reference against a pattern such as `busybox`, `busybox:1` or `team/*`. `*` and `?`
/// never match a slash.
fn reference_matches(reference: &str, pattern: &str) -> bool {
    let name = super::container::removal::name_of(reference);
    glob_matches(reference.as_bytes(), pattern.as_bytes())
        || glob_matches(name.as_bytes(), pattern.as_bytes())
}

/// Matches a glob pattern. Backtracks only to the last `*`, so no pattern takes exponential time.
fn glob_matches(text: &[u8], pattern: &[u8]) -> bool {
    let (mut at, mut next) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while at < text.len() {
        match pattern.get(next) {
            Some(b'*') => {
                star = Some((next, at));
                next += 1;
            }
            Some(b'?') if text[at] != b'/' => (at, next) = (at + 1, next + 1),
            Some(byte) if *byte == text[at] => (at, next) = (at + 1, next + 1),
            Some(_) | None => match star {
                Some((star_at, from)) if text[from] != b'/' => {
                    star = Some((star_at, from + 1));
                    (at, next) = (from + 1, star_at + 1);
                }
                Some(_) | None => return false,
            },
        }
    }
    pattern[next..].iter().all(|byte| *byte == b'*')
}

/// Builds one entry of the image list. `containers` is the number of containers that use the image,
/// and `shared` the size of the layers shared with other images. Each is `None` unless requested.
pub fn summary(image: &Image, containers: Option<usize>, shared: Option<Bytes>) -> Value {
    json!(ImageSummary {
        id: format!("sha256:{}", image.id),
        repo_tags: image.tags().cloned().collect(),
        repo_digests: image.digests().cloned().collect(),
        created: time::seconds(created(image)),
        size: size(image.size),
        // Docker's API uses -1 for "not calculated", in both `shared_size` and `containers`.
        shared_size: shared.map_or(-1, size),
        labels: image.config.labels.clone().into_iter().collect(),
        containers: containers.map_or(-1, |count| i64::try_from(count).unwrap_or(i64::MAX)),
        ..ImageSummary::default()
    })
}

/// Adapts an image list entry to an older API version.
pub fn to_older(entry: &mut Value, version: ApiVersion) {
    add_virtual_size(entry, version);
    let is_nameless = |names: &str| entry[names].as_array().is_none_or(Vec::is_empty);
    if version.is_before(43) && is_nameless("RepoTags") && is_nameless("RepoDigests") {
        entry["RepoTags"] = json!(["<none>:<none>"]);
        entry["RepoDigests"] = json!(["<none>@<none>"]);
    }
}

/// Adds `VirtualSize`, the size including parent images, for API versions before 1.44. It equals
/// `Size`.
pub fn add_virtual_size(response: &mut Value, version: ApiVersion) {
    if version.is_before(44) {
        response["VirtualSize"] = response["Size"].clone();
    }
}

/// Removes the tags and digests that do not match the `reference` filter from an image list entry.
pub fn keep_named(entry: &mut Value, filters: &Filters) {
    for names in ["RepoTags", "RepoDigests"] {
        let names = entry[names].as_array_mut().into_iter();
        names.for_each(|names| {
            names.retain(|name| {
                let name = name.as_str().unwrap_or_default();
                filters.pass("reference", |pattern| reference_matches(name, pattern))
            });
        });
    }
}

/// Counts the images that contain each layer.
pub fn layer_counts<'a>(images: impl Iterator<Item = &'a Image>) -> BTreeMap<LayerId, usize> {
    let mut counts = BTreeMap::new();
    for image in images {
        let own: BTreeSet<LayerId> = image.layers.iter().map(|layer| layer.id).collect();
        for id in own {
            *counts.entry(id).or_default() += 1;
        }
    }
    counts
}

/// Returns the total size of the layers that `image` shares with other images.
pub fn shared(image: &Image, counts: &BTreeMap<LayerId, usize>) -> Bytes {
    let is_shared = |layer: &&ImageLayer| counts.get(&layer.id).is_some_and(|count| *count > 1);
    Bytes(image.layers.iter().filter(is_shared).map(|layer| layer.size.0).sum())
}

/// Builds the response to `GET /images/{name}/json`.
pub fn inspect(image: &Image) -> Value {
    let document = document(image);
    let text = |name: &str| document[name].as_str().unwrap_or_default().to_owned();
    let layers = document["rootfs"]["diff_ids"].as_array().map(|layers| {
        layers.iter().filter_map(|layer| layer.as_str().map(str::to_owned)).collect()
    });
    let some = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());
    let config = &image.config;
    let stated = |name: &str| Some(text(name)).filter(|text| !text.is_empty());
    let last_step = document["history"].as_array().and_then(|steps| steps.last());
    let last_comment = last_step.and_then(|step| step["comment"].as_str()).unwrap_or_default();
    let response = ImageInspect {
        id: Some(format!("sha256:{}", image.id)),
        repo_tags: Some(image.tags().cloned().collect()),
        repo_digests: Some(image.digests().cloned().collect()),
        comment: Some(stated("comment").unwrap_or_else(|| last_comment.to_owned())),
        author: Some(text("author")),
        config: Some(ImageConfig {
            user: Some(config.user.clone()),
            exposed_ports: some(&config.exposed_ports),
            env: Some(config.environment.clone()),
            cmd: some(&config.command),
            volumes: some(&config.volumes),
            working_dir: Some(config.working_directory.clone()),
            entrypoint: some(&config.entrypoint),
            labels: Some(config.labels.clone().into_iter().collect()),
            stop_signal: config.stop_signal.clone(),
            ..ImageConfig::default()
        }),
        architecture: Some(stated("architecture").unwrap_or_else(|| config.architecture.clone())),
        os: Some(config.os.clone()),
        size: Some(size(image.size)),
        graph_driver: Some(DriverData {
            name: super::container::DRIVER.to_owned(),
            ..DriverData::default()
        }),
        root_fs: Some(ImageInspectRootFs { typ: "layers".to_owned(), layers }),
        ..ImageInspect::default()
    };
    let mut value = json!(response);
    value["Parent"] = json!("");
    value["DockerVersion"] = json!(text("docker_version"));
    if let Some(variant) = document["variant"].as_str() {
        value["Variant"] = json!(variant);
    }
    value["Created"] = json!(time::show(created(image)));
    value["Metadata"] = json!({"LastTagTime": time::show(image.tagged_at)});
    // Copy the config fields that berth does not parse straight from the config document.
    for name in ["Healthcheck", "OnBuild", "Shell", "ArgsEscaped"] {
        if !document["config"][name].is_null() {
            value["Config"][name] = document["config"][name].clone();
        }
    }
    value
}

/// Adds the fields of `Config` that Docker Engine sends even if they are unset. Before API 1.50,
/// they include settings that only containers have.
pub fn add_unset_config(response: &mut Value, version: ApiVersion) {
    let Some(config) = response["Config"].as_object_mut() else { return };
    let mut add = |names: &[&str], unset: Value| {
        for name in names {
            config.entry(*name).or_insert_with(|| unset.clone());
        }
    };
    add(&["Cmd", "Entrypoint", "OnBuild", "Volumes"], Value::Null);
    if version.is_before(50) {
        add(&["Domainname", "Hostname", "Image"], json!(""));
        add(&["AttachStderr", "AttachStdin", "AttachStdout"], json!(false));
        add(&["OpenStdin", "StdinOnce", "Tty"], json!(false));
    }
}

/// Returns the parent of an image created by `docker commit`.
pub fn parent(image: &Image) -> Option<ImageId> {
    document(image)["parent"].as_str()?.strip_prefix("sha256:")?.parse().ok()
}

/// Adds `Container` and `ContainerConfig`, which describe the source of a committed image in API
/// versions before 1.45.
pub fn add_container(response: &mut Value, image: &Image) {
    let document = document(image);
    response["Container"] = json!(document["container"].as_str().unwrap_or_default());
    let config = document.get("container_config").filter(|config| config.is_object());
    response["ContainerConfig"] = config.cloned().unwrap_or_else(|| json!({}));
}

/// Builds the response to `GET /images/{name}/history`, newest first. Only the newest entry has an
/// id.
pub fn history(image: &Image) -> Value {
    let document = document(image);
    let mut layers = image.layers.iter();
    let entry = |entry: &Value| {
        let text = |name: &str| entry[name].as_str().unwrap_or_default();
        let empty = entry["empty_layer"].as_bool().unwrap_or(false);
        let layer = if empty { None } else { layers.next() };
        let ns = time::parse_ns("created", text("created")).ok().flatten().unwrap_or(0);
        json!({
            "Id": "<missing>",
            "Created": time::seconds(Timestamp(ns / 1_000_000)),
            "CreatedBy": text("created_by"),
            "Tags": null,
            "Size": layer.map_or(0, |layer| size(layer.size)),
            "Comment": text("comment"),
        })
    };
    let entries = document["history"].as_array();
    let mut items: Vec<Value> = entries.into_iter().flatten().map(entry).collect();
    items.reverse();
    if let Some(newest) = items.first_mut() {
        newest["Id"] = json!(format!("sha256:{}", image.id));
        let tags: Vec<&String> = image.tags().collect();
        newest["Tags"] = if tags.is_empty() { Value::Null } else { json!(tags) };
    }
    Value::Array(items)
}

fn size(bytes: Bytes) -> i64 {
    i64::try_from(bytes.0).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::spec::tests::image;
    use berth_model::image::ImageConfig as Config;

    #[test]
    fn reference_wildcards_do_not_match_slashes() {
        assert!(reference_matches("busybox:latest", "busybox"));
        assert!(reference_matches("busybox:latest", "busy*"));
        assert!(reference_matches("busybox:1.2", "*:1.?"));
        assert!(reference_matches("team/app:2", "team/*"));
        assert!(!reference_matches("team/app:2", "*app:2"));
        assert!(!reference_matches("busybox:latest", "box"));
        assert!(!reference_matches("busybox:latest", ""));
    }

    #[test]
    fn reference_filter_hides_non_matching_tags() {
        let mut image = image(Config::default());
        image.references.insert("team/box:2".to_owned());
        let mut entry = summary(&image, None, None);
        keep_named(&mut entry, &Filters::parse("", FILTERS).unwrap());
        assert_eq!(entry["RepoTags"], json!(["busybox:latest", "team/box:2"]));
        let filters = Filters::parse(r#"{"reference":["team/*"]}"#, FILTERS).unwrap();
        keep_named(&mut entry, &filters);
        assert_eq!(entry["RepoTags"], json!(["team/box:2"]));
    }

    #[test]
    fn older_api_versions_get_virtual_size_and_placeholder_tags() {
        let mut dangling = image(Config::default());
        dangling.references.clear();
        let shown = |minor: u32| {
            let path = format!("/v1.{minor}/images/json");
            let mut entry = summary(&dangling, None, None);
            to_older(&mut entry, ApiVersion::split(&path).unwrap().0);
            entry
        };
        let [new, old] = [shown(44), shown(42)];
        assert_eq!((&new["Containers"], &new["VirtualSize"]), (&json!(-1), &Value::Null));
        assert_eq!((&new["RepoTags"], &new["RepoDigests"]), (&json!([]), &json!([])));
        assert_eq!(old["VirtualSize"], old["Size"]);
        assert_eq!(old["RepoTags"], json!(["<none>:<none>"]));
        assert_eq!(old["RepoDigests"], json!(["<none>@<none>"]));
    }

    #[test]
    fn images_are_filtered_and_sorted_newest_first() {
        let mut old = image(Config::default());
        old.document = r#"{"created":"2020-01-01T00:00:00Z"}"#.to_owned();
        old.id = ImageId::from_bytes([2; 32]);
        old.references.clear();
        let new = image(Config::default());
        let images = [old, new];
        let select = |filters: &str| {
            let filters = Filters::parse(filters, FILTERS)?;
            let lookup = |name: &str| images.iter().find(|i| i.references.contains(name));
            let found = super::select(images.iter(), &filters, Timestamp(0), lookup)?;
            Ok::<_, Invalid>(found.iter().map(|i| i.id.as_bytes()[0]).collect::<Vec<_>>())
        };
        assert_eq!(select("").unwrap(), [1, 2]);
        assert_eq!(select(r#"{"dangling":["true"]}"#).unwrap(), [2]);
        assert_eq!(select(r#"{"reference":["busy*"]}"#).unwrap(), [1]);
        assert_eq!(select(r#"{"before":["busybox:latest"]}"#).unwrap(), [2]);
        assert!(select(r#"{"since":["x"]}"#).is_err());
        assert!(select(r#"{"until":["1577836801"]}"#).unwrap() == [2]);
        for bounds in [r#"["1577836801","1900000000"]"#, r#"["1900000000","1577836801"]"#] {
            assert_eq!(select(&format!(r#"{{"until":{bounds}}}"#)).unwrap(), [2], "{bounds}");
        }
    }

    #[test]
    fn inspect_includes_image_config() {
        let config = Config { command: vec!["sh".into()], os: "linux".into(), ..Config::default() };
        let shown = inspect(&image(config));
        assert_eq!(shown["RepoTags"], json!(["busybox:latest"]));
        assert_eq!(shown["Config"]["Cmd"], json!(["sh"]));
        assert_eq!(shown["Created"], "2024-01-02T03:04:05.000000000Z");
    }

    #[test]
    fn inspect_shows_stated_architecture_and_comment_of_last_step() {
        let mut image = image(Config::default());
        let history = json!([{"comment": "first"}, {"comment": "last"}]);
        image.document = json!({"architecture": "x86_64", "history": history}).to_string();
        let shown = inspect(&image);
        assert_eq!([&shown["Architecture"], &shown["Comment"]], ["x86_64", "last"]);
    }

    #[test]
    fn committed_image_reports_source_container_to_old_clients() {
        let mut image = image(Config::default());
        let parent_id = format!("sha256:{}", image.id);
        image.document = json!({
            "parent": parent_id, "container": "c1", "container_config": {"Image": "busybox"},
        })
        .to_string();
        assert_eq!(parent(&image), Some(image.id));
        let mut shown = inspect(&image);
        add_container(&mut shown, &image);
        assert_eq!((&shown["Container"], &shown["Parent"]), (&json!("c1"), &json!("")));
        assert_eq!(shown["ContainerConfig"], json!({"Image": "busybox"}));
    }

    #[test]
    fn history_is_newest_first_with_layer_sizes() {
        let mut image = image(Config::default());
        let layer =
            |n: u8| ImageLayer { id: LayerId::from_bytes([n; 32]), size: Bytes(u64::from(n)) };
        image.layers = vec![layer(7), layer(9)];
        image.document = json!({"history": [
            {"created": "2024-01-01T00:00:00Z", "created_by": "ADD rootfs"},
            {"created_by": "CMD sh", "empty_layer": true},
            {"created_by": "RUN x", "comment": "c"},
        ]})
        .to_string();
        let shown = history(&image);
        let sizes: Vec<i64> =
            shown.as_array().unwrap().iter().map(|one| one["Size"].as_i64().unwrap()).collect();
        assert_eq!(sizes, [9, 0, 7]);
        assert_eq!(shown[0]["Tags"], json!(["busybox:latest"]));
        assert_eq!(shown[1]["Id"], "<missing>");
        assert_eq!(shown[2]["Created"], 1_704_067_200);
    }

    #[test]
    fn shared_size_counts_only_layers_that_other_images_also_use() {
        let layer =
            |n: u8| ImageLayer { id: LayerId::from_bytes([n; 32]), size: Bytes(u64::from(n)) };
        let mut images = [image(Config::default()), image(Config::default())];
        images[0].layers = vec![layer(1), layer(2), layer(2)];
        images[1].layers = vec![layer(1)];
        let counts = layer_counts(images.iter());
        assert_eq!(shared(&images[0], &counts), Bytes(1));
    }
}
