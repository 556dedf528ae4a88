//! `docker ps`: filters and orders container VMs, and renders a summary of each.

use super::{self as container, InspectContext};
use crate::filter::Filters;
use crate::image::reference::{self, Reference};
use crate::network::{nic, ports, predefined_id};
use crate::{Invalid, time};
use berth_model::network::{DEFAULT_NETWORK, LinkTarget};
use berth_model::{ContainerId, ContainerVm, Health, Timestamp, VmState};
use regex_lite::Regex;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Filters accepted by `GET /containers/json`.
pub const FILTERS: &[&str] = &[
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];

/// The parameters of `GET /containers/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    pub all: bool,
    /// List only this many of the newest containers, in any state.
    pub limit: Option<usize>,
    pub filters: Filters,
}

/// Valid values of the `status` filter.
const STATUSES: [&str; 7] =
    ["created", "running", "paused", "restarting", "removing", "exited", "dead"];

impl Listing {
    /// Validates the values of the `docker ps` filters.
    pub fn checked(self) -> Result<Self, Invalid> {
        for status in self.filters.values("status") {
            if !STATUSES.contains(&status.as_str()) {
                return Err(Invalid::bad(format!("invalid filter 'status={status}'")));
            }
        }
        for code in self.filters.values("exited") {
            if code.parse::<i32>().is_err() {
                return Err(Invalid::bad(format!("invalid filter 'exited={code}'")));
            }
        }
        for health in self.filters.values("health") {
            if !["starting", "healthy", "unhealthy", "none"].contains(&health.as_str()) {
                return Err(Invalid::bad(format!("invalid filter 'health={health}'")));
            }
        }
        for port in self.filters.values("expose").iter().chain(self.filters.values("publish")) {
            expect_ports(port)?;
        }
        for pattern in self.filters.values("name") {
            name_pattern(pattern)?;
        }
        self.filters.boolean("is-task")?;
        Ok(self)
    }

    /// Whether the list includes containers that are not running.
    fn takes_all(&self) -> bool {
        self.all || self.limit.is_some() || self.filters.is_given("status")
    }

    /// Returns the container VMs to show, newest first. The callbacks resolve filter values:
    /// `named` looks up the container for `before` or `since`, `is_ancestor` matches an image name
    /// or ID, `mounts` matches a volume name or mount path, and `is_on` matches a network.
    pub fn select<'a>(
        &self,
        vms: impl Iterator<Item = &'a ContainerVm>,
        named: impl Fn(&str) -> Option<&'a ContainerVm>,
        is_ancestor: impl Fn(&str, &ContainerVm) -> bool,
        mounts: impl Fn(&str, &ContainerVm) -> bool,
        is_on: impl Fn(&str, &ContainerVm) -> bool,
    ) -> Result<Vec<&'a ContainerVm>, Invalid> {
        let bound = |name: &str| match self.filters.values(name).last() {
            None => Ok(None),
            Some(value) => match named(value) {
                Some(vm) => Ok(Some(age(vm))),
                None => Err(Invalid::NotFound(format!("No such container: {value}"))),
            },
        };
        let (before, since) = (bound("before")?, bound("since")?);
        let all = self.takes_all();
        let mut selected: Vec<&ContainerVm> = vms
            .filter(|vm| all || matches!(vm.state, VmState::Running { .. }) || vm.is_returning())
            .filter(|vm| before.is_none_or(|bound| age(vm) < bound))
            .filter(|vm| since.is_none_or(|bound| age(vm) > bound))
            .filter(|vm| self.fits(vm))
            .filter(|vm| self.filters.pass("ancestor", |value| is_ancestor(value, vm)))
            .filter(|vm| self.filters.pass("volume", |value| mounts(value, vm)))
            .filter(|vm| self.filters.pass("network", |value| is_on(value, vm)))
            .collect();
        selected.sort_unstable_by_key(|vm| std::cmp::Reverse(age(vm)));
        selected.truncate(self.limit.unwrap_or(usize::MAX));
        Ok(selected)
    }

    fn fits(&self, vm: &ContainerVm) -> bool {
        let filters = &self.filters;
        let end = container::last_end(&vm.state).filter(|_| container::has_run(vm));
        let exit = end.map(|(exit, ..)| exit.code);
        let id = vm.id.to_string();
        filters.pass("id", |value| id.starts_with(value))
            && filters.pass("name", |value| {
                name_pattern(value).is_ok_and(|pattern| {
                    pattern.is_match(&vm.name) || pattern.is_match(&format!("/{}", vm.name))
                })
            })
            && filters.pass("status", |value| value == container::status(vm))
            && filters.pass("exited", |code| code.parse().ok() == exit && exit.is_some())
            && filters.pass("health", |value| {
                value == vm.health.map_or("none", Health::name)
            })
            && filters.pass("expose", |value| exposes(vm, value))
            && filters.pass("publish", |value| ports::publishes(vm, value))
            && filters.boolean("is-task").is_ok_and(|value| value != Some(vm.task().is_none()))
            // All containers use the default isolation.
            && filters.pass("isolation", |value| matches!(value, "" | "default"))
            && filters.pass_labels(&vm.spec.labels)
    }
}

/// Compiles a `name` filter as a regular expression. Container names are matched with and without a
/// leading slash.
pub fn name_pattern(value: &str) -> Result<Regex, Invalid> {
    Regex::new(value)
        .map_err(|error| Invalid::bad(format!("invalid filter 'name={value}': {error}")))
}

fn expect_ports(value: &str) -> Result<(), Invalid> {
    match ports::range(value) {
        Some(_) => Ok(()),
        None => Err(Invalid::bad(format!("invalid filter: {value:?} is not a port"))),
    }
}

fn exposes(vm: &ContainerVm, value: &str) -> bool {
    let Some((first, last, protocol)) = ports::range(value) else { return false };
    vm.spec
        .exposed_ports
        .iter()
        .filter_map(|exposed| ports::range(exposed))
        .any(|(from, to, kind)| kind == protocol && from <= last && first <= to)
}

/// Returns the key that sorts container VMs in creation order: the Raft log index of the creation,
/// then the ID, because one command may create several VMs.
fn age(vm: &ContainerVm) -> (u64, ContainerId) {
    (vm.meta.created, vm.id)
}

/// Renders one entry of the container list.
pub fn summary(vm: &ContainerVm, context: &InspectContext<'_>, now: Timestamp) -> Value {
    json!({
        "Id": vm.id.to_string(),
        "Names": [format!("/{}", vm.name)],
        "Image": image_name(vm, context),
        "ImageID": format!("sha256:{}", vm.spec.image),
        "Command": command(vm),
        "Created": time::seconds(vm.meta.created_at),
        "Ports": ports::summary(vm, context),
        "Labels": container::labels(vm, context),
        "State": container::status(vm),
        "Status": status_text(vm, now),
        "HostConfig": {"NetworkMode": nic::first_network(vm, context)},
        "NetworkSettings": {"Networks": nic::network_settings(vm, context).networks},
        "Mounts": container::volumes(vm, context),
        "Berth": container::placement(vm, context),
    })
}

/// Returns the additional names of each container that is the target of a link on the default
/// network. `--link db:store` of the container `web` gives `db` the name `/web/store`.
pub fn link_names<'a>(
    vms: impl Iterator<Item = &'a ContainerVm>,
) -> BTreeMap<ContainerId, Vec<String>> {
    let mut names: BTreeMap<ContainerId, Vec<String>> = BTreeMap::new();
    for vm in vms {
        for (alias, id) in links(vm) {
            names.entry(id).or_default().push(format!("/{}/{alias}", vm.name));
        }
    }
    names
}

/// Returns the alias and the target of each link that `vm` has on the default network.
pub fn links(vm: &ContainerVm) -> Vec<(&str, ContainerId)> {
    let Some(attached) = vm.spec.network.attachments() else { return Vec::new() };
    let nics = attached.nics.iter().filter(|nic| {
        !nic.links.is_empty() && nic.network == predefined_id(vm.endpoint(), DEFAULT_NETWORK)
    });
    let links = nics.flat_map(|nic| &nic.links).filter_map(|(alias, target)| match target {
        LinkTarget::Container(id) => Some((alias.as_str(), *id)),
        LinkTarget::Named(_) => None,
    });
    links.collect()
}

/// Returns `HostConfig.Annotations` for the container list, unless the container has none.
pub fn annotations(vm: &ContainerVm) -> Option<Value> {
    // Few containers have annotations, and parsing every stored request would slow a long list.
    if !vm.spec.docker_request.to_ascii_lowercase().contains("\"annotations\"") {
        return None;
    }
    let annotations = container::read_request(vm).host_config?.annotations?;
    (!annotations.is_empty()).then(|| json!(annotations))
}

/// Returns the image name that the client used, or the image ID if that name no longer refers to
/// the container's image.
fn image_name(vm: &ContainerVm, context: &InspectContext<'_>) -> String {
    let requested = &vm.spec.image_reference;
    let id = vm.spec.image.to_string();
    let has_reference =
        |name: &String| context.image.is_some_and(|image| image.references.contains(name));
    let is_current = match reference::parse(requested) {
        Ok(Reference::Tag(name)) => has_reference(&name) || id.starts_with(requested.as_str()),
        Ok(Reference::Digest(name)) => has_reference(&name),
        Ok(Reference::Id(digits)) => id.starts_with(&digits),
        Err(_) => false,
    };
    if is_current { requested.clone() } else { format!("sha256:{id}") }
}

fn command(vm: &ContainerVm) -> String {
    let words = container::command_line(vm);
    let quoted = words.iter().enumerate().map(|(position, word)| {
        if position > 0 && word.contains(' ') { format!("'{word}'") } else { word.clone() }
    });
    quoted.collect::<Vec<_>>().join(" ")
}

/// Formats the `Status` text, such as `Up 5 seconds (Paused)` or `Exited (0) 3 minutes ago`.
fn status_text(vm: &ContainerVm, now: Timestamp) -> String {
    let state = &vm.state;
    let since = |then: Timestamp| time::span(now.0.saturating_sub(then.0));
    if vm.is_returning() {
        return match container::last_end(state) {
            Some((exit, _, finished_at)) => {
                format!("Restarting ({}) {} ago", exit.code, since(finished_at))
            }
            None => "Restarting".to_owned(),
        };
    }
    if let Some((exit, _, finished_at)) = container::last_end(state)
        && container::has_run(vm)
    {
        return format!("Exited ({}) {} ago", exit.code, since(finished_at));
    }
    match state {
        VmState::Running { started_at, .. } => {
            let more = match vm.health {
                _ if vm.is_paused() => " (Paused)",
                None => "",
                Some(Health::Starting) => " (health: starting)",
                Some(Health::Healthy) => " (healthy)",
                Some(Health::Unhealthy) => " (unhealthy)",
            };
            format!("Up {}{more}", since(*started_at))
        }
        VmState::Starting { .. } => "Starting".to_owned(),
        VmState::Removing { .. } => "Removal In Progress".to_owned(),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. } => {
            String::from(if container::has_run(vm) { "Exited" } else { "Created" })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::spec::ContainerOptions;
    use super::super::spec::tests::image;
    use super::*;
    use crate::container::tests::{exited, running, vm};
    use crate::network;
    use berth_model::Image;
    use berth_model::image::ImageConfig;

    fn fleet() -> Vec<ContainerVm> {
        let states = [running(), exited(0), exited(3), VmState::Created];
        let vms = states.into_iter().zip(["web", "db", "db-2", "new"]).zip(1..);
        vms.map(|((state, name), number)| {
            let mut vm = vm(state, ContainerOptions::default());
            vm.id = ContainerId::from_bytes([number; 32]);
            vm.name = name.to_owned();
            vm.meta.created = u64::from(number);
            std::sync::Arc::make_mut(&mut vm.spec).labels.insert("app".to_owned(), name.to_owned());
            vm
        })
        .collect()
    }

    fn check(all: bool, limit: Option<usize>, filters: &str) -> String {
        let vms = fleet();
        let list = || -> Result<String, Invalid> {
            let filters = Filters::parse(filters, FILTERS)?;
            let listing = Listing { all, limit, filters }.checked()?;
            let named = |name: &str| vms.iter().find(|vm| vm.name == name);
            let is_ancestor = |value: &str, _: &ContainerVm| value == "busybox";
            let mounts = |value: &str, vm: &ContainerVm| value == "data" && vm.name == "db";
            let is_on = |value: &str, _: &ContainerVm| value == "bridge";
            let found = listing.select(vms.iter(), named, is_ancestor, mounts, is_on)?;
            Ok(found.iter().map(|vm| vm.name.as_str()).collect::<Vec<_>>().join(" "))
        };
        list().unwrap_or_else(|invalid| invalid.to_string())
    }

    #[test]
    fn only_running_containers_are_listed_by_default() {
        assert_eq!(check(false, None, ""), "web");
        assert_eq!(check(true, None, ""), "new db-2 db web");
        assert_eq!(check(false, Some(2), ""), "new db-2");
    }

    #[test]
    fn filters_select_containers_and_invalid_filters_are_refused() {
        assert_eq!(check(true, None, r#"{"name":["db"]}"#), "db-2 db");
        assert_eq!(check(true, None, r#"{"name":["^/db$"]}"#), "db");
        assert_eq!(check(true, None, r#"{"exited":["3"]}"#), "db-2");
        assert_eq!(check(false, None, r#"{"status":["created","exited"]}"#), "new db-2 db");
        assert_eq!(check(true, None, r#"{"since":["db"]}"#), "new db-2");
        assert_eq!(check(true, None, r#"{"before":["db"]}"#), "web");
        assert_eq!(check(false, None, r#"{"before":["x"]}"#), "No such container: x");
        assert_eq!(check(true, None, r#"{"label":["app=db"]}"#), "db");
        assert_eq!(check(true, None, r#"{"id":["0101"]}"#), "web");
        assert_eq!(check(true, None, r#"{"ancestor":["redis"]}"#), "");
        assert_eq!(check(true, None, r#"{"volume":["data"]}"#), "db");
        assert_eq!(check(true, None, r#"{"status":["up"]}"#), "invalid filter 'status=up'");
        assert_eq!(check(true, None, r#"{"health":["x"]}"#), "invalid filter 'health=x'");
        assert_eq!(check(true, None, r#"{"health":["none"],"name":["web"]}"#), "web");
        assert_eq!(check(true, None, r#"{"expose":["80"]}"#), "");
        assert_eq!(check(true, None, r#"{"name":["w.b"]}"#), "web");
        assert_eq!(check(true, None, r#"{"network":["none"]}"#), "");
        assert_eq!(check(true, None, r#"{"network":["bridge"],"name":["web"]}"#), "web");
        assert!(check(true, None, r#"{"frob":["x"]}"#).starts_with("invalid filter 'frob'"));
    }

    #[test]
    fn status_is_the_only_filter_that_lists_stopped_containers() {
        for filters in [r#"{"exited":["3"]}"#, r#"{"since":["web"]}"#] {
            assert_eq!(check(false, None, filters), "", "{filters}");
        }
        assert_eq!(check(false, None, r#"{"before":["new"]}"#), "web");
        assert_eq!(check(false, None, r#"{"status":["exited"]}"#), "db-2 db");
    }

    #[test]
    fn image_is_shown_by_id_after_losing_its_tag() {
        let mut vm = vm(running(), ContainerOptions::default());
        let mut image = image(ImageConfig::default());
        let id = vm.spec.image.to_string();
        assert_eq!(vm.spec.image_reference, "busybox");
        let image_field = |vm: &ContainerVm, image: &Image| {
            let context = InspectContext { image: Some(image), ..InspectContext::default() };
            summary(vm, &context, Timestamp(0))["Image"].take()
        };
        assert_eq!(image_field(&vm, &image), "busybox");
        image.references.clear();
        assert_eq!(image_field(&vm, &image), format!("sha256:{id}"));
        std::sync::Arc::make_mut(&mut vm.spec).image_reference = id[..12].to_owned();
        assert_eq!(image_field(&vm, &image), id[..12]);
    }

    #[test]
    fn container_shows_same_bridge_network_id_as_network_list() {
        let vm = vm(running(), ContainerOptions::default());
        let context = InspectContext::default();
        let id = network::predefined_id(vm.endpoint(), "bridge").to_string();
        for rendered in [summary(&vm, &context, Timestamp(0)), container::inspect(&vm, &context)] {
            assert_eq!(rendered["NetworkSettings"]["Networks"]["bridge"]["NetworkID"], id);
        }
    }

    #[test]
    fn summary_status_shows_state_and_elapsed_time() {
        let now = Timestamp(1_700_000_061_000);
        let line = |state| {
            summary(&vm(state, ContainerOptions::default()), &InspectContext::default(), now)
        };
        assert_eq!(line(running())["Status"], "Up About a minute");
        assert_eq!(line(exited(3))["Status"], "Exited (3) 59 seconds ago");
        assert_eq!(line(VmState::Created)["Status"], "Created");
        assert_eq!(line(running())["Command"], "sh");
    }
}
