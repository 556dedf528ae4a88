//! Derives the size, ports and mounts of a project's pod from its Compose file. Performs no I/O.

use super::project::{Project, list, text};
use super::sources::{Use, is_unpushable};
use anyhow::{Context, Result, bail, ensure};
use berth_model::files::{is_within, overlap};
use berth_model::{Bytes, notation};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// The memory of the engine itself, and of a container without a limit.
const MEMORY_UNIT: u64 = 512 << 20;
const MEMORY_MIN: u64 = 1 << 30;
/// The CPUs that services without a limit add together.
const UNLIMITED_CPUS_MAX: f64 = 2.0;

/// Where the pod mounts the endpoint's volumes that the project calls external.
pub const EXTERNAL_VOLUMES: &str = "/mnt/volumes";
/// The directories that the engine needs. A service that mounts one, a path in one or an ancestor gets
/// the pod's own.
const SYSTEM: &str = "/bin /etc/docker /lib /mnt/volumes /run /sbin /usr/bin /usr/lib /usr/local/bin \
    /usr/sbin /var/lib/docker /var/run";
/// The pod's own directories whose files are temporary on any machine.
const VOLATILE: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// `x-berth.pod` in a Compose file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PodOptions {
    image: Option<String>,
    cpus: Option<Value>,
    memory: Option<Value>,
    capacity: Option<String>,
    /// Further ports of the pod, as `docker run -p` takes them.
    ports: Vec<String>,
}

/// The settings with which a pod is created. The pod keeps them in a label.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    pub image: Option<String>,
    pub directory: String,
    pub cpus: u64,
    pub memory: u64,
    /// Whether the user set the size, so that the pod also shrinks to it.
    pub is_sized: bool,
    /// The size of a new volume, if it is chosen.
    pub capacity: Option<String>,
    /// The options that label a new volume.
    #[serde(skip)]
    pub volume_labels: Vec<String>,
    pub ports: BTreeSet<String>,
    /// The addresses, ports and protocols that the engine binds to one address only.
    pub bound: BTreeSet<(Ipv4Addr, String, String)>,
    /// The pushed paths that the pod mounts at the same place, and whether it writes them.
    pub mounts: BTreeMap<String, bool>,
    pub volumes: BTreeSet<String>,
}

impl Shape {
    pub fn of(
        active: &Project,

        sources: &BTreeMap<String, Use>,
        warnings: &mut Vec<String>,
    ) -> Result<Shape> {
        let options = active.pod_options()?.unwrap_or_default();
        let (cpus, memory) = size(active);
        let mut shape = Shape {
            directory: active.directory.clone(),
            cpus: options.cpus.as_ref().map_or(Ok(cpus), read_cpus)?,
            memory: options.memory.as_ref().map_or(Ok(memory), read_memory)?,
            is_sized: options.cpus.is_some() || options.memory.is_some(),
            capacity: options.capacity,
            image: options.image,
            ports: options.ports.into_iter().collect(),
            ..Shape::default()
        };
        for (name, service) in active.services() {
            for port in list(&service["ports"]) {
                if !shape.publish(port)? {
                    warnings.push(format!(
                        "port {} of service {name} has no fixed host port, so it is reachable only \
                         inside the pod",
                        port["target"]
                    ));
                }
            }
        }
        let external = |kind| {
            let external = active.definitions(kind).filter(|it| it["external"] == true);
            external.filter_map(|it| text(&it["name"]))
        };
        if let Some(name) = external("networks").next() {
            bail!(
                "a pod cannot join the external network {name}; publish ports instead, or run the \
                 project outside a pod"
            );
        }
        shape.volumes = external("volumes").collect();
        ensure!(
            !is_pods_own(&active.directory),
            "a pod cannot mount the project directory {}; move the project",
            active.directory
        );
        let paths = sources.iter().map(|(path, used)| (path, used.is_written));
        let (own, pushed): (Vec<_>, _) =
            paths.chain([(&active.directory, true)]).partition(|it| is_pods_own(it.0));
        shape.mounts = outermost(pushed);
        let is_volatile = |path: &str| VOLATILE.iter().any(|tree| is_within(path, tree));
        for (path, _) in
            own.into_iter().filter(|(path, is_written)| *is_written && !is_volatile(path))
        {
            warnings.push(format!(
                "{path} is the pod's own path, so writes to it are lost with the pod"
            ));
        }
        Ok(shape)
    }

    /// Adds the ports of the `old` pod that a service of any profile in `all` still publishes.
    pub fn keep_ports(&mut self, old: &Shape, all: &Project) {
        for port in all.services().flat_map(|(_, service)| list(&service["ports"])) {
            let mut one = Shape::default();
            if one.publish(port).is_ok() && one.ports.is_subset(&old.ports) {
                self.ports.extend(one.ports);
                self.bound.extend(one.bound);
            }
        }
    }

    /// Adds the mounts and volumes of the `old` pod. Without them, its containers would restart on
    /// empty directories.
    pub fn keep_storage(&mut self, old: &Shape) {
        self.mounts = outermost(
            self.mounts.iter().chain(&old.mounts).map(|(path, writes)| (path, *writes)).collect(),
        );
        self.volumes.extend(old.volumes.iter().cloned());
    }

    /// Returns the shape of a pod that only runs its engine.
    pub fn smallest(project: Option<&Project>) -> Result<Shape> {
        let options = project.map(Project::pod_options).transpose()?.flatten().unwrap_or_default();
        Ok(Shape { image: options.image, cpus: 1, memory: MEMORY_MIN, ..Shape::default() })
    }

    /// Publishes a service's host port on the same port of the cell. Returns false if the engine
    /// chooses the port.
    fn publish(&mut self, port: &Value) -> Result<bool> {
        let published = text(&port["published"]).unwrap_or_else(|| port["published"].to_string());
        let is_port = |it: &str| it.parse::<u16>().is_ok_and(|it| it > 0);
        if !published.split('-').all(is_port) {
            return Ok(false);
        }
        let protocol = if port["protocol"] == "udp" { "udp" } else { "tcp" };
        let address = port["host_ip"].as_str().filter(|it| !it.is_empty()).unwrap_or("0.0.0.0");
        let address: IpAddr =
            address.parse().with_context(|| format!("invalid host_ip {address}"))?;
        let prefix = match address {
            IpAddr::V4(address) if !address.is_unspecified() => {
                self.bound.insert((address, published.replace('-', ":"), protocol.to_owned()));
                format!("{address}:")
            }
            IpAddr::V6(address) if !address.is_unspecified() => {
                bail!("a pod cannot publish a port on {address}; use an IPv4 address, or none")
            }
            IpAddr::V4(_) | IpAddr::V6(_) => String::new(),
        };
        self.ports.insert(format!("{prefix}{published}:{published}/{protocol}"));
        Ok(true)
    }

    /// Returns shell commands that lead traffic for the pod to the ports in `bound`.
    pub fn forwarding(&self) -> String {
        let rule = |(address, ports, protocol): &(Ipv4Addr, String, String)| {
            let make_local = match address.is_loopback() {
                true => "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet".to_owned(),
                false => format!("ip address replace {address}/32 dev lo"),
            };
            format!(
                "{make_local}\niptables -t nat -A PREROUTING -i eth0 -p {protocol} --dport {ports} -j \
                 DNAT --to-destination {address}\n"
            )
        };
        self.bound.iter().map(rule).collect()
    }

    /// Whether a pod of this shape has the mounts and volumes of `wanted`.
    pub fn has_storage_of(&self, wanted: &Shape) -> bool {
        let is_mounted = |(path, writes): (&String, &bool)| {
            self.mounts
                .iter()
                .any(|(own, is_writable)| is_within(path, own) && is_writable >= writes)
        };
        wanted.mounts.iter().all(is_mounted) && wanted.volumes.is_subset(&self.volumes)
    }

    /// Whether a pod of this shape can stay as it is.
    pub fn satisfies(&self, wanted: &Shape) -> bool {
        let has_size = match wanted.is_sized {
            true => (self.cpus, self.memory) == (wanted.cpus, wanted.memory),
            false => self.cpus >= wanted.cpus && self.memory >= wanted.memory,
        };
        has_size
            && self.has_storage_of(wanted)
            && (&self.image, &self.ports) == (&wanted.image, &wanted.ports)
    }
}

/// Merges nested paths. A path is writable if any path in it is.
fn outermost(paths: Vec<(&String, bool)>) -> BTreeMap<String, bool> {
    let mut merged = BTreeMap::new();
    for (path, is_written) in &paths {
        let outer = paths.iter().map(|it| it.0).filter(|outer| is_within(path, outer));
        let outermost = outer.min_by_key(|outer| outer.len()).unwrap_or(path);
        *merged.entry(outermost.clone()).or_default() |= is_written;
    }
    merged
}

/// Whether a mount of `path` refers to the pod's own file system instead of pushed files.
pub fn is_pods_own(path: &str) -> bool {
    is_unpushable(path) || SYSTEM.split(' ').any(|system| overlap(system, path))
}

/// Returns the CPUs and the memory for all containers of the project and for the engine.
fn size(project: &Project) -> (u64, u64) {
    let number = |value: &Value| value.as_f64().or_else(|| value.as_str()?.parse().ok());
    let (mut cpus, mut unlimited, mut memory) = (0.0, 0.0, MEMORY_UNIT as f64);
    for (_, service) in project.services() {
        let limit = |old: &str, new: &str| {
            let limits = [&service[old], &service["deploy"]["resources"]["limits"][new]];
            limits.into_iter().filter_map(number).find(|limit| *limit > 0.0)
        };
        let count =
            number(&service["scale"]).or(number(&service["deploy"]["replicas"])).unwrap_or(1.0);
        memory += count * limit("mem_limit", "memory").unwrap_or(MEMORY_UNIT as f64);
        match limit("cpus", "cpus") {
            Some(limit) => cpus += count * limit,
            None => unlimited += count / 2.0,
        }
    }
    let cpus = f64::max(cpus, f64::min(unlimited, UNLIMITED_CPUS_MAX)).ceil().max(1.0);
    (cpus as u64, (memory as u64).next_multiple_of(1 << 20).max(MEMORY_MIN))
}

fn read_cpus(value: &Value) -> Result<u64> {
    let cpus = value.as_u64().or_else(|| value.as_str()?.parse().ok());
    cpus.filter(|cpus| *cpus > 0).context("x-berth.pod.cpus must be a positive whole number")
}

fn read_memory(value: &Value) -> Result<u64> {
    let size = value.as_str().and_then(|text| notation::size(text, Bytes(1)));
    size.map(|size| size.0).context("x-berth.pod.memory must be a size such as 4g")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn shape(model: Value, sources: &[(&str, bool)]) -> Result<(Shape, Vec<String>)> {
        let (project, mut warnings) = (Project::of(model), Vec::new());
        let used = |(path, is_written): &(&str, bool)| {
            ((*path).to_owned(), Use { is_created: true, is_written: *is_written })
        };
        let shape = Shape::of(&project, &sources.iter().map(used).collect(), &mut warnings)?;
        Ok((shape, warnings))
    }

    #[test]
    fn pod_is_sized_for_the_limits_of_all_replicas_and_the_engine() {
        let services = json!({
            "a": {"mem_limit": "134217728", "cpus": 0.75, "deploy": {"replicas": 4}},
            "b": {"deploy": {"resources": {"limits": {"memory": "1073741824"}}}},
            "c": {},
        });
        let (derived, _) = shape(json!({"services": services}), &[]).unwrap();
        assert_eq!((derived.cpus, derived.memory >> 20), (3, 512 + 4 * 128 + 1024 + 512));
        let options = json!({"pod": {"memory": "2g", "cpus": 2}});
        let (chosen, _) = shape(json!({"services": services, "x-berth": options}), &[]).unwrap();
        assert_eq!((chosen.cpus, chosen.memory), (2, 2 << 30));
        assert!(!derived.satisfies(&chosen) && !chosen.satisfies(&derived));
        assert!(derived.satisfies(&shape(json!({"services": {"c": {}}}), &[]).unwrap().0));
    }

    #[test]
    fn fixed_host_ports_are_published_and_others_cause_a_warning() {
        let ports = json!([
            {"target": 80, "published": "8080", "protocol": "tcp"},
            {"target": 53, "published": "5300-5301", "protocol": "udp", "host_ip": "127.0.0.1"},
            {"target": 443},
        ]);
        let (shape, warnings) = shape(json!({"services": {"a": {"ports": ports}}}), &[]).unwrap();
        assert_eq!(
            Vec::from_iter(&shape.ports),
            ["127.0.0.1:5300-5301:5300-5301/udp", "8080:8080/tcp"]
        );
        assert!(
            shape
                .forwarding()
                .contains("-p udp --dport 5300:5301 -j DNAT --to-destination 127.0.0.1")
        );
        assert!(matches!(&warnings[..], [only] if only.starts_with("port 443 of service a")));
    }

    #[test]
    fn pod_mounts_the_project_and_outside_paths_but_keeps_its_own_system() {
        let sources = [
            ("/p/data", true),
            ("/srv/a", false),
            ("/srv/a/b", true),
            ("/etc/localtime", false),
            ("/etc", false),
            ("/var", false),
            ("/usr", true),
            ("/var/run/docker.sock", true),
            ("/var/lib/docker/containers", false),
        ];
        let (mut shape, warnings) = shape(json!({}), &sources).unwrap();
        assert!(matches!(&warnings[..], [only] if only.starts_with("/usr is the pod's own")));
        let expected = [("/etc/localtime", false), ("/p", true), ("/srv/a", true)];
        assert_eq!(shape.mounts, expected.map(|(path, writes)| (path.to_owned(), writes)).into());
        let old = Shape {
            mounts: [("/other".to_owned(), true), ("/srv".to_owned(), false)].into(),
            ..Shape::default()
        };
        shape.keep_storage(&old);
        assert!(shape.has_storage_of(&old) && shape.mounts["/srv"]);
    }

    #[test]
    fn invalid_options_and_external_networks_are_refused() {
        for model in [
            json!({"x-berth": {"pods": true}}),
            json!({"x-berth": true}),
            json!({"x-berth": {"pod": "yes please"}}),
            json!({"x-berth": {"pod": {"memory": "much"}}}),
            json!({"x-berth": {"pod": {"cpus": 0}}}),
            json!({"x-berth": {"pod": {"ram": "1g"}}}),
            json!({"networks": {"proxy": {"name": "proxy", "external": true}}}),
        ] {
            assert!(shape(model.clone(), &[]).is_err(), "{model}");
        }
    }
}
