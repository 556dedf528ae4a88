//! A model-based test of the guarantees for pushed files (docs/files.md). It runs random sequences
//! of local edits, container writes, pushes, pulls and removals, with cut connections and a full
//! volume.
//!
//! The model predicts both sides after each step. Each file is one unique line, repeated, so a mix
//! of two versions is detectable.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::cut::CutConnections;
use berth_tests::docker::{Docker, Outcome};
use berth_tests::{by_length, from_environment, wait};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{Rng as _, SeedableRng as _};

const NAMES: [&str; 5] = ["a", "b", "c", "d/e", "d/f"];
const PROJECT: &str = "services:
  app:
    image: busybox
    mem_limit: 128m
    container_name: app
    network_mode: none
    init: true
    command: sleep 86400
    working_dir: /data
    volumes: [./data:/data, ./filler:/filler]
";
/// A script that prints each test file's name and its `uniq -c` output: each repeated line with its
/// count.
const LIST: &str =
    "for name in a b c d/e d/f; do [ ! -e $name ] || echo $name $(uniq -c $name); done";

/// Maps each file name to its line count and its repeated line.
type Files = BTreeMap<&'static str, (usize, String)>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Transfer {
    Push,
    ForcedPush,
    ComposePush,
    Pull,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Edit,
    Delete,
    ContainerWrite,
    ContainerDelete,
    Run(Transfer),
    /// Cuts the connection during a push or pull, and then retries the transfer.
    Cut(Transfer),
    PushToFullVolume,
    PushFromAnotherCheckout,
    PullThroughLink,
    Remove,
}

/// Each round has these steps, in a random order.
const ROUND: [(Step, usize); 15] = [
    (Step::Edit, 8),
    (Step::Delete, 2),
    (Step::ContainerWrite, 5),
    (Step::ContainerDelete, 1),
    (Step::Run(Transfer::Push), 4),
    (Step::Run(Transfer::ForcedPush), 1),
    (Step::Run(Transfer::ComposePush), 2),
    (Step::Run(Transfer::Pull), 3),
    (Step::Cut(Transfer::Push), 1),
    (Step::Cut(Transfer::ForcedPush), 1),
    (Step::Cut(Transfer::Pull), 1),
    (Step::PushToFullVolume, 1),
    (Step::PushFromAnotherCheckout, 1),
    (Step::PullThroughLink, 1),
    (Step::Remove, 1),
];

#[derive(Clone, Debug, Default)]
struct Model {
    local: Files,
    remote: Files,
    /// The files as of the last push or pull, against which conflicts are detected.
    base: Files,
}

impl Model {
    /// Applies a push or pull to the test's model of the local and remote files, and returns
    /// whether there was a conflict.
    fn transfer(&mut self, transfer: Transfer) -> bool {
        let mut conflict = false;
        for name in NAMES {
            let [local, remote, base] =
                [&self.local, &self.remote, &self.base].map(|it| it.get(name).cloned());
            let is_safe = match transfer {
                Transfer::Pull if remote.is_none() => continue,
                Transfer::Pull => local.is_none() || local == base || local == remote,
                Transfer::ForcedPush if local.is_none() && base.is_none() => continue,
                Transfer::ForcedPush => true,
                Transfer::Push | Transfer::ComposePush if local == base => continue,
                Transfer::ComposePush if base.is_some() || remote.is_some() => continue,
                Transfer::Push | Transfer::ComposePush => remote.is_none() || remote == base,
            };
            conflict |= !is_safe;
            if is_safe {
                let version = if transfer == Transfer::Pull { remote } else { local };
                for side in [&mut self.local, &mut self.remote, &mut self.base] {
                    side.remove(name);
                    side.extend(version.clone().map(|it| (name, it)));
                }
            }
        }
        conflict
    }
}

struct Walk {
    docker: Docker,
    project: tempfile::TempDir,
    model: Model,
    random: StdRng,
    versions: usize,
}

#[test]
fn pushed_files_match_model_over_random_steps() {
    let options = [&["--hosts", "1", "--replicas", "1"], few_starts()].concat();
    let cell = Cell::up_with("fw", 28400, &options);
    let docker = cell.docker(1);
    docker.install_plugins();
    docker.load(&["busybox"]);
    docker.ok(&["volume", "create", "-o", "Capacity=16MB", "berth-files"]);
    let project = tempfile::Builder::new().prefix("laws").tempdir().expect("a directory");
    let seed = by_length(42, rand::random());
    eprintln!("seed {seed}");
    let (model, random) = (Model::default(), StdRng::seed_from_u64(seed));
    let mut walk = Walk { docker, project, model, random, versions: 0 };
    fs::write(walk.path("compose.yaml"), PROJECT).expect("a Compose file");
    // Neither directory is empty, so both stay in one volume.
    for name in ["data/d", "filler/d"] {
        fs::create_dir_all(walk.path(name)).expect("a directory");
    }
    walk.berth("compose up -d --pull never").expect_success("compose up");
    for _ in 0..by_length(2, 20) {
        let mut steps: Vec<Step> = ROUND.iter().flat_map(|(it, n)| vec![*it; *n]).collect();
        steps.shuffle(&mut walk.random);
        for step in steps {
            eprintln!("{step:?}");
            walk.take(step);
            walk.await_either(&walk.model, &walk.model);
        }
    }
    check_service_protects_link_target(&walk);
}

fn check_service_protects_link_target(walk: &Walk) {
    fs::create_dir_all(walk.path("site/v1/pages")).expect("a directory");
    std::os::unix::fs::symlink("v1", walk.path("site/current")).expect("a link");
    walk.berth("files push site").expect_success("files push");
    let mount = format!("--mount=type=bind,src={},dst=/d,ro", walk.path("site/current").display());
    walk.docker.ok(&["swarm", "init"]);
    walk.docker.ok(&[
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--name=web",
        "--replicas=0",
        &mount,
        "busybox",
        "top",
    ]);
    let refused = walk.berth("files rm --force site/v1");
    assert!(refused.stderr.contains("spec of service web mounts"), "{refused:?}");
    walk.docker.ok(&["service", "rm", "web"]);
    walk.berth("files rm site/v1").expect_success("files rm");
}

impl Walk {
    fn path(&self, name: &str) -> PathBuf {
        self.project.path().join(name)
    }

    fn berth(&self, line: &str) -> Outcome {
        self.docker.run_in(self.project.path(), &from_environment("BERTH_BIN"), line)
    }

    fn in_container(&self, script: &str) -> String {
        self.docker.ok(&["exec", "app", "sh", "-c", script])
    }

    fn take(&mut self, step: Step) {
        let name = *NAMES.choose(&mut self.random).expect("a name");
        let lines = *[1, 1, 20_000].choose(&mut self.random).expect("a size");
        match step {
            Step::Edit => self.edit(name, lines),
            Step::Delete => {
                if self.model.local.remove(name).is_some() {
                    fs::remove_file(self.path("data").join(name)).expect("a local file");
                }
            }
            Step::ContainerWrite => self.write_in_container(name, lines),
            Step::ContainerDelete => {
                self.in_container(&format!("rm -f {name}"));
                self.model.remote.remove(name);
            }
            Step::Run(transfer) => self.run(transfer),
            Step::Cut(transfer) => self.cut(transfer, name),
            Step::PushToFullVolume => {
                self.edit(name, 100_000);
                self.in_container(
                    "! dd if=/dev/zero of=/filler/all bs=1M count=20 conv=fsync 2>&1",
                );
                let refused = self.berth("files push --force data");
                assert!(refused.stderr.contains("berth.capacity"), "{refused:?}");
                self.in_container("rm /filler/all");
                self.retry(Transfer::ForcedPush);
            }
            Step::PushFromAnotherCheckout => self.push_from_another_checkout(),
            Step::PullThroughLink => self.pull_through_link(),
            Step::Remove => self.remove(),
        }
    }

    fn version(&mut self, lines: usize) -> (usize, String) {
        self.versions += 1;
        (lines, format!("version-{}", self.versions))
    }

    fn edit(&mut self, name: &'static str, lines: usize) {
        let version = self.version(lines);
        let text = format!("{}\n", version.1).repeat(lines);
        fs::write(self.path("data").join(name), text).expect("a local file");
        self.model.local.insert(name, version);
    }

    fn write_in_container(&mut self, name: &'static str, lines: usize) {
        let version = self.version(lines);
        self.in_container(&format!("yes {} | head -n {lines} > {name}", version.1));
        self.model.remote.insert(name, version);
    }

    fn run(&mut self, transfer: Transfer) {
        let outcome = self.berth(command(transfer));
        let conflict = self.model.transfer(transfer);
        let Model { local, remote, .. } = &self.model;
        let stderr_contains = |text| outcome.stderr.contains(text);
        assert_eq!(outcome.code != Some(0), conflict, "{outcome:?} {:?}", self.model);
        assert!(!stderr_contains("up to date") || local == remote, "{outcome:?} {:?}", self.model);
        if transfer == Transfer::ComposePush {
            let has_more = remote.keys().any(|name| !local.contains_key(name));
            assert_eq!(
                stderr_contains("the endpoint has data"),
                has_more,
                "{outcome:?} {:?}",
                self.model
            );
        }
    }

    fn cut(&mut self, transfer: Transfer, name: &'static str) {
        match transfer {
            Transfer::Pull => self.write_in_container(name, 20_000),
            Transfer::Push | Transfer::ForcedPush | Transfer::ComposePush => {
                self.edit(name, 20_000)
            }
        }
        let proxy = CutConnections::after(self.random.random_range(1..200_000), &self.docker);
        let berth = from_environment("BERTH_BIN");
        let outcome = proxy.docker.run_in(self.project.path(), &berth, command(transfer));
        assert_ne!(outcome.code, Some(0), "{outcome:?}");
        self.retry(transfer);
    }

    /// Asserts that a failed push or pull left each file wholly old or wholly new, and that a retry
    /// completes the transfer.
    fn retry(&mut self, transfer: Transfer) {
        let mut complete = self.model.clone();
        complete.transfer(transfer);
        self.await_either(&self.model, &complete);
        self.run(transfer);
    }

    /// Pushes from a second checkout that has the contents of the last push or pull, but different
    /// file modes. The push must change nothing.
    fn push_from_another_checkout(&self) {
        let describe = || self.berth("files ls data -o json").expect_success("files ls");
        let (before, data, aside) = (describe(), self.path("data"), self.path("aside"));
        fs::rename(&data, &aside).expect("the first checkout");
        fs::create_dir_all(data.join("d")).expect("a directory");
        for (name, (lines, line)) in &self.model.base {
            fs::write(data.join(name), format!("{line}\n").repeat(*lines)).expect("a file");
        }
        self.docker.run_in(&data, "chmod", "-R g+w,o-r .").expect_success("chmod");
        let pushed = self.berth("files push data");
        assert!(pushed.code == Some(0) && !pushed.stderr.starts_with("pushed"), "{pushed:?}");
        assert_eq!(describe(), before);
        fs::remove_dir_all(&data).expect("the second checkout");
        fs::rename(&aside, &data).expect("the first checkout");
    }

    fn pull_through_link(&mut self) {
        let outside = tempfile::tempdir().expect("a directory");
        self.in_container(&format!("ln -s {} link", outside.path().display()));
        self.berth("files pull data/link").expect_success("files pull");
        assert!(self.path("data/link").is_symlink());
        self.in_container("rm link; mkdir -p link/sub; echo escaped > link/sub/file");
        for target in ["data/link", "data/link/sub", "data/link/sub/file", "--force data/link/sub"]
        {
            let pulled = self.berth(&format!("files pull {target}"));
            let escaped = outside.path().read_dir().expect("the directory").count();
            assert!(pulled.code != Some(0) && escaped == 0, "{target}: {pulled:?}");
        }
        self.in_container("rm -r link");
        fs::remove_file(self.path("data/link")).expect("the link");
        self.run(Transfer::Push);
    }

    fn remove(&mut self) {
        assert_ne!(
            self.berth("files rm --force data").code,
            Some(0),
            "mounted files must not be removable"
        );
        self.berth("compose down -t 0").expect_success("compose down");
        let Model { remote, base, .. } = &self.model;
        let has_only_copy = remote.iter().any(|(name, version)| base.get(name) != Some(version));
        let removed = self.berth("files rm data");
        assert!(!has_only_copy || removed.code != Some(0), "{removed:?} {:?}", self.model);
        if removed.code != Some(0) {
            self.berth("files rm --force data").expect_success("files rm");
        }
        self.berth("compose up -d --pull never").expect_success("compose up");
        (self.model.remote, self.model.base) = (self.model.local.clone(), self.model.local.clone());
    }

    /// Waits until each file has the contents that either `old` or `new` predicts. The container's
    /// file attribute cache can delay the effect of a push.
    fn await_either(&self, old: &Model, new: &Model) {
        let check = |side: &str, listed: String, versions: [&Files; 2]| {
            let is_expected = |name: &&str| {
                let found = listed.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
                let text = |files: &Files| files.get(name).map(|(n, line)| format!("{n} {line}"));
                versions.iter().any(|files| text(files).as_deref() == found)
            };
            let is_right = NAMES.iter().all(is_expected);
            if is_right { Ok(()) } else { Err(format!("{side} has\n{listed}\nnot {versions:?}")) }
        };
        let mut list = std::process::Command::new("sh");
        let local = list.args(["-c", LIST]).current_dir(self.path("data")).output().expect("sh");
        let local = String::from_utf8_lossy(&local.stdout).into_owned();
        assert_eq!(check("the client", local, [&old.local, &new.local]), Ok(()));
        wait::until(Duration::from_secs(30), "the endpoint agrees with the model", || {
            check("the endpoint", self.in_container(LIST), [&old.remote, &new.remote])
        });
    }
}

fn command(transfer: Transfer) -> &'static str {
    match transfer {
        Transfer::Push => "files push data",
        Transfer::ForcedPush => "files push --force data",
        Transfer::ComposePush => "compose up -d --pull never",
        Transfer::Pull => "files pull data",
    }
}
