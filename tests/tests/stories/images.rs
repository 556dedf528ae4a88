//! Tests image operations with the stock Docker client, Debian's registry and a real guest: pull,
//! push, save, tag, commit and remove.

use berth_tests::cell::Cell;
use berth_tests::claims::{claim, independently};
use berth_tests::docker::Docker;
use berth_tests::registry::Registry;

pub fn story(cell: &Cell) {
    let docker = cell.docker(1);
    let registry = Registry::start(cell, 5000);

    independently(|| check_tags(&docker));
    independently(|| check_push_and_pull(&docker, &registry));
    independently(|| check_save_and_load(&docker, cell));
    independently(|| check_commit_and_import(&docker));
    independently(|| check_removal(&docker, &registry));
}

fn id_of(docker: &Docker, name: &str) -> String {
    docker.ok(&["image", "inspect", "-f", "{{.Id}}", name])
}

fn check_tags(docker: &Docker) {
    claim("docker tag, images with filters, and history work");
    docker.ok(&["tag", "busybox", "team/box:2"]);
    let list = |filter: &str| {
        docker.ok(&["images", "--format", "{{.Repository}}:{{.Tag}}", "--filter", filter])
    };
    assert_eq!(list("reference=team/*"), "team/box:2");
    assert_eq!(list("dangling=true"), "");
    assert_eq!(list("label=none"), "");
    assert!(docker.ok(&["history", "-q", "busybox"]).lines().count() >= 1);
    assert_eq!(docker.ok(&["rmi", "team/box:2"]), "Untagged: team/box:2");
}

fn check_push_and_pull(docker: &Docker, registry: &Registry) {
    claim("a push to a registry with authentication requires docker login");
    let name = registry.name("box:1");
    docker.ok(&["tag", "busybox", &name]);
    let refused = docker.run(&["push", &name]);
    assert!(refused.stderr.contains("no basic auth credentials"), "{refused:?}");
    let login =
        |password: &str| docker.run(&["login", "-u", "ann", "-p", password, &registry.address]);
    let refused = login("wrong");
    assert!(refused.code == Some(1) && refused.stderr.contains("unauthorized"), "{refused:?}");
    let accepted = login("secret");
    assert!(accepted.stdout.contains("Login Succeeded"), "{accepted:?}");

    claim("docker push uploads the layers, and a second push uploads nothing");
    let pushed = docker.ok(&["push", &name]);
    assert!(pushed.contains("Pushed") && pushed.contains("1: digest: sha256:"), "{pushed}");
    let again = docker.ok(&["push", &name]);
    assert!(again.contains("Layer already exists") && !again.contains("Pushed"), "{again}");
    assert_eq!(pushed.lines().last(), again.lines().last());

    claim("docker pull works by tag, by digest and for all tags");
    let id = id_of(docker, "busybox");
    let digest = docker.ok(&["image", "inspect", "-f", "{{index .RepoDigests 0}}", &name]);
    assert!(digest.starts_with(&format!("{}@sha256:", registry.name("box"))), "{digest}");
    docker.ok(&["rmi", &name]);
    let pulled = docker.ok(&["pull", &name]);
    assert!(pulled.contains(&format!("Status: Downloaded newer image for {name}")), "{pulled}");
    assert_eq!(id_of(docker, &name), id);
    let again = docker.ok(&["pull", &name]);
    assert!(again.contains(&format!("Status: Image is up to date for {name}")), "{again}");
    docker.ok(&["pull", &digest]);
    docker.ok(&["tag", "busybox", &registry.name("box:2")]);
    docker.ok(&["push", "-a", &registry.name("box")]);
    docker.ok(&["pull", "-a", &registry.name("box")]);
    let none = docker.run(&["pull", &registry.name("box:none")]);
    assert!(none.stderr.contains("manifest unknown"), "{none:?}");

    claim("docker run follows the pull policies missing, always and never");
    docker.ok(&["rmi", &name, &registry.name("box:2")]);
    let never = docker.run(&["run", "--rm", "--pull", "never", &name, "true"]);
    assert!(never.stderr.contains("No such image"), "{never:?}");
    assert_eq!(docker.ok(&["run", "--rm", &name, "echo", "pulled"]), "pulled");
    let always = docker.run(&["run", "--rm", "--pull", "always", &name, "true"]);
    assert!(always.code == Some(0) && always.stderr.contains("up to date"), "{always:?}");
}

fn check_save_and_load(docker: &Docker, cell: &Cell) {
    claim("docker save and load preserve the image id");
    let id = id_of(docker, "busybox");
    let file = cell.state.path().join("saved.tar");
    let file = file.to_str().expect("a text path");
    docker.ok(&["tag", "busybox", "saved:1"]);
    docker.ok(&["save", "-o", file, "busybox", "saved:1"]);
    docker.ok(&["rmi", "saved:1"]);
    let loaded = docker.ok(&["load", "-i", file]);
    assert!(loaded.contains("Loaded image: saved:1"), "{loaded}");
    assert_eq!(id_of(docker, "saved:1"), id);
}

fn check_commit_and_import(docker: &Docker) {
    claim("docker commit of a running container captures its changes");
    // The script writes `/made` only on the container's first start.
    let script =
        "[ -e /deep ] || echo new > /made; rm -f /bin/vi; mkdir -p /deep/er; exec sleep 1000";
    docker.ok(&["run", "-d", "--name", "work", "-e", "A=1", "busybox", "sh", "-c", script]);
    docker.ok(&["exec", "work", "sh", "-c", "until [ -d /deep/er ]; do :; done"]);
    let commit =
        ["commit", "-m", "why", "-a", "ann", "-c", "CMD [\"cat\", \"/made\"]", "work", "made:1"];
    assert!(docker.ok(&commit).starts_with("sha256:"));
    assert_eq!(docker.ok(&["run", "--rm", "made:1"]), "new");
    let inspect_script = "ls /bin/vi /deep; echo $A";
    let outcome = docker.run(&["run", "--rm", "made:1", "sh", "-c", inspect_script]);
    assert_eq!(outcome.stdout, "/deep:\ner\n1\n", "{outcome:?}");
    assert!(docker.ok(&["history", "made:1"]).contains("why"));
    assert_eq!(docker.ok(&["inspect", "-f", "{{.State.Status}}", "work"]), "running");

    claim("docker export and import produce a runnable image");
    let exported = docker.command(&["export", "work"]).output().expect("the client runs");
    assert!(exported.status.success(), "{}", String::from_utf8_lossy(&exported.stderr));
    let import = ["import", "-c", "CMD [\"cat\", \"/made\"]", "-", "flat:1"];
    let imported = docker.run_with_input(&import, Some(&exported.stdout));
    assert_eq!(imported.code, Some(0), "{imported:?}");
    assert_eq!(docker.ok(&["run", "--rm", "flat:1"]), "new");
}

fn check_removal(docker: &Docker, registry: &Registry) {
    claim("docker rmi refuses an image that a container uses, unless forced");
    docker.ok(&["rmi", &registry.name("box:1"), "saved:1"]);
    let used = docker.run(&["rmi", "busybox"]);
    assert!(used.code == Some(1) && used.stderr.contains("must force"), "{used:?}");
    docker.ok(&["stop", "-t", "0", "work"]);
    docker.ok(&["commit", "work", "stopped:1"]);
    assert_eq!(docker.ok(&["run", "--rm", "stopped:1", "cat", "/made"]), "new");
    let id = id_of(docker, "busybox");
    let refused = docker.run(&["rmi", &id]);
    assert!(refused.stderr.contains("conflict"), "{refused:?}");
    docker.ok(&["rmi", "-f", &id]);
    assert_eq!(docker.run(&["image", "inspect", "busybox"]).code, Some(1));
    docker.ok(&["start", "work"]);
    assert_eq!(docker.ok(&["exec", "work", "cat", "/made"]), "new");
    docker.ok(&["rm", "-f", "work"]);

    claim("docker image prune -a removes all images");
    let pruned = docker.ok(&["image", "prune", "-a", "-f"]);
    assert!(pruned.contains("deleted: sha256:"), "{pruned}");
    assert_eq!(docker.ok(&["images", "-q"]), "");
}
