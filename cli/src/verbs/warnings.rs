//! Warnings about settings that are valid but probably unintended. Warnings go to stderr and do not
//! affect the exit status.
//!
//! A setting that names an unknown host or cluster is not an error, because that host or cluster
//! may be added later.

use berth_cli_base::{pages, progress, units};
use berth_client::view::{EndpointView, HostView, RuleKindView};
use berth_client::{Client, ClientError};
use berth_model::notation::escape_line;
use berth_model::volume::{BACKUPS_LABEL, SIZE_MIN};
use std::collections::BTreeSet;

/// Maximum number of existing names that a warning about an unknown name lists as alternatives.
const NAMES_MAX: usize = 8;

pub fn print(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        progress::line(&format!("berth: warning: {}", escape_line(&warning)));
    }
}

/// Prints the warnings about unknown names in a setting. Prints nothing if the names could not be
/// checked, for example because the caller may not list hosts.
fn print_found(warnings: Result<Vec<String>, ClientError>) {
    match warnings {
        Ok(warnings) => print(warnings),
        Err(error) => tracing::debug!(%error, "cannot check names"),
    }
}

/// Checks the input of `berth apply`.
pub async fn of_settings(client: &Client, settings: &serde_json::Value) {
    let list = |name: &str| settings[name].as_array().into_iter().flatten();
    let kinds: BTreeSet<String> = list("rules").map(|it| it["rule"].to_string()).collect();
    for rule in kinds.iter().filter_map(|it| serde_json::from_str(it).ok()) {
        of_rule(client, &rule).await;
    }
    let disarmed = list("clusters").filter(|it| it["availability"]["armed"] == false);
    print(
        disarmed
            .filter_map(|it| it["name"].as_str())
            .map(|name| format!("`armed: false` turns failover off in cluster {name}")),
    );
    let armed = list("clusters").filter(|it| it["availability"]["armed"] == true);
    for name in armed.filter_map(|it| it["name"].as_str()) {
        if client.availability(name).await.is_ok_and(|it| !it.policy.armed) {
            print([format!("cluster {name} stays disarmed until `berth ha arm {name}`")]);
        }
    }
}

/// Unlike `berth endpoint create`, an apply creates no volume store by itself.
pub fn of_new_endpoints(view: &berth_client::view::ApplyView, settings: &serde_json::Value) {
    let stores = settings["volume_stores"].as_array().map_or(&[][..], Vec::as_slice);
    let created = view.changes.iter().filter(|it| it.kind == "endpoint" && it.action == "create");
    let lacking = created.filter(|it| stores.iter().all(|store| store["endpoint"] != *it.name));
    print(lacking.map(|it| {
        format!(
            "endpoint {} can create no volumes until it has a `volume-store` named default",
            it.name
        )
    }));
}

/// Checks that a scheduler can use the identity provider.
pub async fn of_provider(client: &Client) {
    let started = client.start_sign_in(&Default::default()).await;
    print(started.err().map(|error| format!("`berth login` fails: {error}")));
}

pub async fn of_policy(client: &Client, cluster: &str) {
    print_found(client.risks().await.map(|risks| {
        let unmet = risks.items.into_iter().filter(|it| it.id == format!("reserve-used/{cluster}"));
        unmet.map(|it| format!("{}; {}", it.summary, it.remedy)).collect()
    }));
}

/// Names the volume stores whose new volumes a drained datastore refuses.
pub async fn of_drained_datastore(client: &Client, datastore: &str) {
    print_found(check_stores(client, datastore).await);
}

async fn check_stores(client: &Client, datastore: &str) -> Result<Vec<String>, ClientError> {
    let (datastore, mut warnings) = (client.datastore(datastore).await?.name, Vec::new());
    for EndpointView { name, .. } in
        pages::all(async |query| client.endpoints(&query).await).await?
    {
        let stores = pages::all(async |query| client.volume_stores(&name, &query).await).await?;
        warnings.extend(stores.iter().filter(|it| it.datastore.as_ref() == Some(&datastore)).map(|it| {
format!("volume store {} of endpoint {name} can create no volumes on {datastore}; change it with `berth volume-store set`", it.label) }));
    }
    Ok(warnings)
}

pub async fn of_rule(client: &Client, rule: &RuleKindView) {
    print_found(check_rule(client, rule).await);
}

async fn check_rule(client: &Client, rule: &RuleKindView) -> Result<Vec<String>, ClientError> {
    match rule {
        RuleKindView::Hosts { names, clusters, .. } => {
            let known = pages::all(async |query| client.clusters(&query).await).await?;
            let mut warnings =
                unknown("cluster", clusters, known.iter().map(|it| it.name.as_str()));
            let known = hosts(client).await?;
            warnings.extend(unknown("host", names, known.iter().map(|it| it.name.as_str())));
            Ok(warnings)
        }
        RuleKindView::Datastores { class, .. } => {
            let known = pages::all(async |query| client.datastores(&query).await).await?;
            Ok(unknown("datastore class", class, known.iter().map(|it| it.class.as_str())))
        }
        RuleKindView::Together { scope }
        | RuleKindView::Apart { scope, .. }
        | RuleKindView::AtMost { scope, .. }
        | RuleKindView::Spread { scope, .. }
        | RuleKindView::Near { scope, .. }
        | RuleKindView::Away { scope, .. } => {
            let Some(level) = scope.strip_prefix("domain:") else { return Ok(Vec::new()) };
            let hosts = hosts(client).await?;
            let known = hosts.iter().flat_map(|host| &host.domain).map(|it| it.level.as_str());
            Ok(unknown("fault domain level", [level], known))
        }
    }
}

pub async fn of_backup_store(client: &Client, store: Option<&str>) {
    let Some(store) = store else { return };
    print_found(hosts(client).await.map(|hosts| {
        let labels = hosts.iter().flat_map(|host| host.meta.labels.keys());
        unknown("backup store", [store], labels.filter_map(|it| it.strip_prefix(BACKUPS_LABEL)))
    }));
}

async fn hosts(client: &Client) -> Result<Vec<HostView>, ClientError> {
    pages::all(async |query| client.hosts(&query).await).await
}

fn unknown<'a>(
    kind: &str,
    names: impl IntoIterator<Item = impl AsRef<str>>,
    known: impl Iterator<Item = &'a str>,
) -> Vec<String> {
    let known: BTreeSet<&str> = known.filter(|name| !name.is_empty()).collect();
    let listed = known.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    let others = match known.len() {
        0 => "the cell has none".to_owned(),
        1..=NAMES_MAX => format!("the cell has {listed}"),
        count => format!("the cell has {listed} and {} more", count - NAMES_MAX),
    };
    let missing = names.into_iter().filter(|name| !known.contains(name.as_ref()));
    missing.map(|name| format!("there is no {kind} `{}`; {others}", name.as_ref())).collect()
}

pub fn of_endpoint(endpoint: &EndpointView) {
    let quota = &endpoint.quota;
    print(tiny_quota("memory quota", quota.memory_bytes));
    print(tiny_quota("disk quota", quota.disk_bytes));
}

/// Returns a warning if a quota is so small that its unit was probably omitted. Zero counts as
/// intentional, because it blocks all use of an endpoint or a store.
pub fn tiny_quota(what: &str, bytes: Option<u64>) -> Option<String> {
    let bytes = bytes.filter(|bytes| (1..SIZE_MIN.0).contains(bytes))?;
    Some(format!(
        "a {what} of {} is too small to be useful; a plain number means bytes, so add a unit, as \
         in 2g",
        units::bytes(bytes)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_name_warning_lists_known_names() {
        let warnings = unknown("cluster", ["west", "wset"], ["west", "east"].into_iter());
        assert_eq!(warnings, ["there is no cluster `wset`; the cell has east, west"]);
    }

    #[test]
    fn quota_without_unit_produces_warning() {
        assert!(tiny_quota("quota", Some(2048)).unwrap().contains("2 KiB"));
        for bytes in [None, Some(0), Some(2 << 30)] {
            assert_eq!(tiny_quota("quota", bytes), None);
        }
    }
}
