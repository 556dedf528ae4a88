//! The pod of a Compose project: creates it, replaces it when the project outgrows it, sends commands
//! to it, and removes it with its last container.
//!
//! The pod's volume outlives the pod, and shows that the project runs in a pod. All state is on
//! the endpoint, so commands from another machine find the pod too.
//!
//! Guarantees: the volume is removed only by `down --volumes`, once its engine has no container and
//! no volume left.

use super::command_line::CommandLine;
use super::project::{Project, list};
use super::shape::{EXTERNAL_VOLUMES, Shape, is_pods_own};
use super::sources::{self, Sources};
use super::{images, leftovers, on_endpoint, pod_volumes, wait_for};
use crate::project::pod::relay::Relay;
use crate::project::pod::{self, engine};
use crate::project::{docker, files, push};
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::{progress, units};
use berth_model::files::{FileKind, FileVersion, PushPlan, is_within};
use berth_model::pod::{DIRECTORY_LABEL, PROJECT_LABEL};
use berth_model::volume_data::COMPOSE_PROJECT_LABEL;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Label of a pod that holds its [`Shape`] as JSON.
const SHAPE_LABEL: &str = "berth-pod.shape";
/// Label of a volume in the pod that only refers to a volume of the endpoint.
const EXTERNAL_LABEL: &str = "berth-pod.external";

struct Pod {
    name: String,
    project: String,
    /// The shape of the pod's container and whether it runs, if it exists.
    found: Option<(Shape, bool)>,
}

/// Returns the names of the endpoint's projects that run in pods.
pub fn projects() -> Result<BTreeSet<String>> {
    let volumes = labelled("/volumes", PROJECT_LABEL)?;
    let project =
        |volume: &Value| Some(volume["Name"].as_str()?.strip_suffix("-pod-data")?.to_owned());
    Ok(volumes.iter().filter_map(project).collect())
}

/// Runs a command that creates or starts containers.
pub fn start(mut line: CommandLine, project: &Project) -> Result<()> {
    let (all, mounted) =
        (project.with_all_profiles(&line), sources::mounted(project, Some(&line))?);
    let mut warnings = Vec::new();
    let mut shape = Shape::of(project, &mounted, &mut warnings)?;
    if line.command == "run" && line.values(&["p", "publish"]).next().is_some() {
        warnings.push(
            "a port of `run --publish` is reachable only if x-berth.pod.ports lists it".to_owned(),
        );
    }
    warnings.iter().for_each(|warning| progress::line(&format!("warning: {warning}")));
    let (pod, kept) = (Pod::find(&project.name)?, pod_volumes::on_endpoint(&all)?);
    if pod.must_create(&line, &mut shape.clone(), &all)? {
        pod.check_creatable(&shape)?;
    }
    if !line.keep_path {
        pod_volumes::check_current(&all, &kept)?;
    }
    shape.volume_labels = pod_volumes::labels_of_pod(&all, &kept);
    shape.volumes.extend(kept);
    let mut outside = Sources::of(project, &line, is_pods_own)?;
    leftovers::reset_deleted(project, &outside.writable)?;
    // The containers of a stopped pod cannot be asked what they write.
    let others = sources::mounted(&all, None)?.into_iter().filter(|(_, used)| used.is_written);
    outside.writable.extend(others.map(|(path, _)| path).filter(|path| !is_pods_own(path)));
    let inside = outside.split_off(&project.directory);
    outside.push()?;
    let images = match line.command.as_str() {
        "start" | "restart" => BTreeSet::new(),
        _ => {
            let selected = project.selected(&line);
            images::prepare(&mut line, &selected)?
        }
    };
    // Pulls and builds take long, and another command may have changed the pod meanwhile.
    let pod = Pod::find(&project.name)?;
    let must_create = pod.must_create(&line, &mut shape, &all)?;
    match &pod.found {
        Some((own, _)) if must_create => pod.replace(own, &shape, inside)?,
        Some((_, is_running)) => {
            inside.push()?;
            pod.run(*is_running)?;
        }
        None => {
            shape.capacity.get_or_insert_with(|| images::capacity_for(&images));
            pod.create(&shape, inside)?;
        }
    }
    let relay = Relay::start(&pod.name)?;
    shape.volumes.iter().try_for_each(|name| pod.declare_external(&relay, name, &all))?;
    if !line.keep_path {
        pod_volumes::check_none_left_outside(project, &relay.run(["volume", "ls", "--quiet"])?)?;
    }
    images::copy(&relay, &images)?;
    docker::exec(relay.docker().args(line.arguments()))
}

/// Runs any other command of a project that has a pod, or the volume of one.
pub fn run(line: &CommandLine, name: &str, project: Option<&Project>) -> Result<()> {
    let pod = Pod::find(name)?;
    let is_down = line.command == "down" && !line.is_dry_run();
    match &pod.found {
        Some((_, true)) => {}
        Some(_) if is_down => pod.run(false)?,
        Some(_) => bail!("pod {0} is not running; start it with `docker start {0}`", pod.name),
        // Only the engine knows which of its volumes the command removes.
        None if line.removes_volumes() => {
            let shape = Shape::smallest(project)?;
            pod.create(&shape, Sources::default())?;
        }
        // Without a pod, the project has no containers, and the endpoint says the same.
        None => return on_endpoint(line),
    }
    let relay = Relay::start(&pod.name)?;
    if !is_down {
        return docker::exec(relay.docker().args(line.arguments()));
    }
    wait_for(relay.docker().args(line.arguments()))?;
    let project = project.filter(|_| line.removes_volumes());
    let mut removed = project.map(pod_volumes::on_endpoint).transpose()?.unwrap_or_default();
    if !removed.is_empty() {
        let left = relay.run(["volume", "ls", "--quiet"])?;
        removed.retain(|name| !left.lines().any(|it| it == name));
    }
    pod.remove_if_empty(line.removes_volumes())?;
    for name in &removed {
        docker::run(["volume", "rm", "--force", name])
            .with_context(|| format!("volume {name} keeps its data"))?;
    }
    if let Some(project) = project {
        leftovers::report(project, line);
    }
    Ok(())
}

impl Pod {
    fn find(project: &str) -> Result<Pod> {
        let (name, project) = (format!("{project}-pod"), project.to_owned());
        let containers = labelled("/containers/json", &format!("{PROJECT_LABEL}={project}"))?;
        let container = containers.iter().find(|it| it["Names"][0] == format!("/{name}"));
        let found = container.map(|it| {
            let shape =
                it["Labels"][SHAPE_LABEL].as_str().and_then(|it| serde_json::from_str(it).ok());
            (shape.unwrap_or_default(), it["State"] == "running")
        });
        Ok(Pod { name, project, found })
    }

    /// Whether the command needs a new container for the pod. Adds to `shape` what the containers of
    /// other profiles and other checkouts may still use.
    fn must_create(&self, line: &CommandLine, shape: &mut Shape, all: &Project) -> Result<bool> {
        let Some((own, _)) = &self.found else { return Ok(true) };
        shape.keep_ports(own, all);
        if own.satisfies(shape) {
            return Ok(false);
        }
        // Other commands do not restart the running services for more memory or other ports.
        let may_restart = matches!(line.command.as_str(), "up" | "create" | "watch");
        if !may_restart && own.has_storage_of(shape) {
            return Ok(false);
        }
        if !self.is_empty()? {
            ensure!(
                may_restart,
                "pod {} lacks a mount or volume that this command needs; use a path in the \
                 project's directory, or add the mount to a service and run `berth compose up`",
                self.name
            );
            shape.keep_storage(own);
        }
        Ok(true)
    }

    /// Refuses a pod that cannot be created, before anything is pulled or stopped.
    fn check_creatable(&self, shape: &Shape) -> Result<()> {
        // The endpoint checks the permission before it finds that the image is missing.
        let probe =
            docker::run(["create", "--privileged", "--pull=never", &format!("sha256:{:064}", 0)]);
        if let Some(refusal) =
            probe.err().filter(|error| error.to_string().contains("--privileged"))
        {
            return Err(refusal.context("a pod is a privileged container"));
        }
        for external in &shape.volumes {
            docker::run(["volume", "inspect", "--", external])?;
        }
        if self.found.is_some() { Ok(()) } else { self.check_first_use() }
    }

    /// Gives the engine a volume that refers to the endpoint's volume `name`.
    fn declare_external(&self, relay: &Relay, name: &str, project: &Project) -> Result<()> {
        let (label, device) =
            (format!("--label={EXTERNAL_LABEL}"), format!("device={EXTERNAL_VOLUMES}/{name}"));
        let create = ["volume", "create", &label, "-o", "type=none", "-o", "o=bind", "-o", &device];
        let own = pod_volumes::labels_of(project, name);
        relay.run(create.into_iter().chain(own.iter().map(String::as_str)).chain(["--", name]))?;
        // The engine keeps an existing volume of that name.
        let labels = relay.run(["volume", "inspect", "--format={{json .Labels}}", "--", name])?;
        ensure!(
            labels.contains(EXTERNAL_LABEL),
            "the pod has its own volume {name}, which hides the endpoint's; remove its containers, \
             and delete it with `berth pod docker {} volume rm {name}`",
            self.name
        );
        Ok(())
    }

    /// Refuses a project that still has containers outside the pod.
    fn check_first_use(&self) -> Result<()> {
        let label = format!("{COMPOSE_PROJECT_LABEL}={}", self.project);
        ensure!(
            labelled("/containers/json", &label)?.is_empty(),
            "project {} has containers outside a pod; remove them with `docker compose down` first",
            self.project
        );
        Ok(())
    }

    /// Creates and starts the pod. A failure leaves no pod, and no volume unless it existed before.
    fn create(&self, shape: &Shape, inside: Sources) -> Result<()> {
        let (name, volume) = (&self.name, engine::volume_of(&self.name));
        let is_unlabelled = || !projects().is_ok_and(|all| all.contains(&self.project));
        let is_new = docker::run(["volume", "inspect", &volume]).is_err();
        ensure!(
            is_new || !is_unlabelled(),
            "there is a volume {volume} already; if it has this pod's data, run `berth volume label {volume} {PROJECT_LABEL}={}`, or else rename the project",
            self.project
        );
        let (cpus, memory) = (shape.cpus, units::bytes(shape.memory));
        progress::line(&format!("creating pod {name} (CPUs: {cpus}, memory: {memory})"));
        let created = self.create_container(shape, is_new);
        let is_own = created.is_ok();
        // A concurrent command may have created the pod first. That pod is used, and never removed.
        if !is_own && Pod::find(&self.project)?.found.is_some() {
            return inside.push().and_then(|()| self.run(false));
        }
        created.and_then(|()| inside.push()).and_then(|()| self.run(false)).map_err(|error| {
            // Ignore cleanup errors so that the original error is reported.
            if is_own {
                drop(pod::remove(name));
            } else {
                drop(docker::run([
                    "network",
                    "prune",
                    "--force",
                    &format!("--filter=label={PROJECT_LABEL}={}", self.project),
                ]));
            }
            if is_new {
                drop(docker::run(["volume", "rm", &volume]));
            }
            error.context(format!("pod {name} was not created"))
        })
    }

    fn create_container(&self, shape: &Shape, is_new: bool) -> Result<()> {
        let (name, label) = (&self.name, format!("--label={PROJECT_LABEL}={}", self.project));
        if is_new {
            let capacity = format!("--opt=Capacity={}", shape.capacity.as_deref().unwrap_or("8GB"));
            let (volume, labels) =
                (engine::volume_of(name), shape.volume_labels.iter().map(String::as_str));
            docker::run(["volume", "create"].into_iter().chain(labels).chain([
                label.as_str(),
                &capacity,
                &volume,
            ]))?;
        }
        // A network of its own keeps other containers from the pod's unpublished ports.
        if let Err(error) = docker::run(["network", "create", &label, name]) {
            let format = format!("--format={{{{index .Labels \"{PROJECT_LABEL}\"}}}}");
            if docker::run(["network", "inspect", &format, name]).ok().as_ref()
                != Some(&self.project)
            {
                return Err(error);
            }
        }
        let mut options = vec![
            label,
            format!("--label={SHAPE_LABEL}={}", serde_json::to_string(shape)?),
            format!("--network={name}"),
            format!("--cpus={}", shape.cpus),
            format!("--memory={}", shape.memory),
        ];
        if !shape.mounts.is_empty() {
            options.push(format!("--label={DIRECTORY_LABEL}={}", shape.directory));
            options.push(format!("--env=PROJECT_DIRECTORY={}", shape.directory));
            ensure_pushed(&shape.directory)?;
        }
        options.extend(shape.ports.iter().map(|ports| format!("--publish={ports}")));
        options.extend(
            shape.volumes.iter().map(|it| format!("--volume={it}:{EXTERNAL_VOLUMES}/{it}")),
        );
        options.extend(shape.mounts.iter().map(|(path, writes)| {
            let path = path.replace('"', "\"\"");
            format!("--mount=type=bind,\"source={path}\",\"target={path}\",readonly={}", !writes)
        }));
        let image = shape.image.as_deref().unwrap_or_else(|| engine::default_image());
        engine::create(name, image, options, &engine::for_project(&shape.forwarding()))
    }

    /// Replaces the pod's container, or restores the `old` one if the new one does not start. The
    /// engine then starts the containers that ran before.
    fn replace(&self, old: &Shape, new: &Shape, inside: Sources) -> Result<()> {
        progress::line(&format!(
            "pod {} needs other resources, so its services restart",
            self.name
        ));
        pod::remove(&self.name)?;
        self.create(new, inside).or_else(|error| {
            let restored = self.create(old, Sources::default());
            restored
                .with_context(|| format!("{error:#}; the previous pod was not restored either"))?;
            Err(error.context("the previous pod runs again"))
        })
    }

    /// Starts the pod unless it is running, and waits for its engine.
    fn run(&self, is_running: bool) -> Result<()> {
        if !is_running {
            let advice =
                "cannot start the pod, whose size x-berth.pod.memory and x-berth.pod.cpus set";
            docker::run(["start", &self.name]).context(advice)?;
        }
        let ready = engine::await_ready(&self.name).inspect_err(|_| engine::show_log(&self.name));
        ready.context("the pod's engine did not start")
    }

    /// Whether the pod runs, and has no containers.
    fn is_empty(&self) -> Result<bool> {
        let is_running = self.found.as_ref().is_some_and(|(_, is_running)| *is_running);
        Ok(is_running && self.count("/containers/json", |_| true)? == 0)
    }

    fn count(&self, route: &str, counts: impl Fn(&&Value) -> bool) -> Result<usize> {
        Ok(items(docker::get(Some(&self.name), route, &[("all", "1")])?)
            .iter()
            .filter(counts)
            .count())
    }

    fn remove_if_empty(&self, with_volume: bool) -> Result<()> {
        let (name, volume) = (&self.name, engine::volume_of(&self.name));
        if self.count("/containers/json", |_| true)? > 0 {
            progress::line(&format!("pod {name} keeps running, because it has other containers"));
            return Ok(());
        }
        let volumes = self.count("/volumes", |it| it["Labels"][EXTERNAL_LABEL].is_null())?;
        pod::remove(name)?;
        if !with_volume {
            progress::line(&format!(
                "removed pod {name}; volume {volume} keeps the project's volumes"
            ));
        } else if volumes > 0 {
            progress::line(&format!(
                "removed pod {name}; volume {volume} remains, because it holds volumes that this \
                 command does not remove; delete them all with `docker volume rm {volume}`"
            ));
        } else {
            docker::run(["volume", "rm", &volume])?;
            progress::line(&format!("removed pod {name} and volume {volume}"));
            let directory = self.found.as_ref().map(|(shape, _)| &shape.directory);
            directory.map_or(Ok(()), |directory| remove_unused(directory))?;
        }
        Ok(())
    }
}

/// Makes `directory` a pushed path that the pod can mount, without sending its files.
fn ensure_pushed(directory: &str) -> Result<()> {
    let roots = files::stored(&BTreeSet::new(), true)?;
    if roots.keys().any(|root| is_within(directory, root)) {
        return Ok(());
    }
    let files = [(directory.to_owned(), FileVersion::of_directory(0o755, 0, 0))].into();
    push::send(PushPlan { roots: [directory.to_owned()].into(), files, ..PushPlan::default() })
        .map(drop)
}

/// Removes the project's directory from the endpoint if it has no files, which frees its file disk.
fn remove_unused(directory: &str) -> Result<()> {
    let paths = BTreeSet::from([directory.to_owned()]);
    if !directory.is_empty()
        && files::stored(&paths, false)?.values().all(|it| it.kind == FileKind::Directory)
    {
        // The removal fails if another container mounts the directory, which then stays.
        drop(files::remove(&paths, false));
    }
    Ok(())
}

/// Lists the containers or volumes with a label.
pub fn labelled(route: &str, label: &str) -> Result<Vec<Value>> {
    let filters = json!({"label": [label]}).to_string();
    let all = (route != "/volumes").then_some(("all", "1"));
    let query: Vec<_> = [("filters", filters.as_str())].into_iter().chain(all).collect();
    Ok(items(docker::get(None, route, &query)?))
}

fn items(response: Value) -> Vec<Value> {
    list(response.get("Volumes").unwrap_or(&response)).cloned().collect()
}
