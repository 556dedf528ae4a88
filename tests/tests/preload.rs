//! `berth up --preload`: a new cell starts with the images, and a later start replaces no image.

use berth_tests::cell::Cell;
use berth_tests::install::{berth, refused, text};

const SMALL: [&str; 6] = ["--hosts", "1", "--replicas", "1", "--hypervisor", "simulated"];

#[test]
fn images_are_preloaded_only_into_new_cell() {
    let archives = ["busybox", "hello-world"].map(Cell::image_archive);
    let preload = ["--preload", text(&archives[0]), "--preload", text(&archives[1])];
    let mut cell = Cell::up_with("pre", 29700, &[&SMALL[..], &preload].concat());
    let docker = cell.docker(1);
    let id = |image| docker.ok(&["image", "inspect", "-f", "{{.Id}}", image]);
    assert_ne!(id("busybox"), id("hello-world"));

    docker.ok(&["tag", "hello-world", "busybox"]);
    cell.kill_up();
    cell.start();
    assert_eq!(id("busybox"), id("hello-world"), "the user's busybox was replaced");
}

#[test]
fn preload_error_names_bad_archive() {
    let directory = tempfile::tempdir().expect("a directory");
    let (archive, state) = (directory.path().join("image.tar"), directory.path().join("state"));
    let up =
        ["up", "--name", "prb", "--port-base", "29800", "--isolation", "processes", "--detach"];
    let files = ["--state", text(&state), "--preload", text(&archive)];
    let up = [&up[..], &SMALL, &files].concat();
    refused(&berth(&up), "image.tar: no such file");
    std::fs::write(&archive, "not an archive").expect("a file");
    refused(&berth(&up), &format!("--preload {}: ", archive.display()));
}

#[test]
fn detached_cell_is_supervised_when_the_command_returns() {
    let (state, archive) =
        (tempfile::tempdir().expect("a directory"), Cell::image_archive("busybox"));
    let at = ["--state", text(state.path())];
    let up =
        ["up", "--name", "prd", "--port-base", "32400", "--isolation", "processes", "--detach"];
    let outcomes = [
        [&up[..], &SMALL, &at, &["--preload", text(&archive)]].concat(),
        [&["host", "kill", "h1"][..], &at].concat(),
        [&["host", "revive", "h1"][..], &at].concat(),
        [&["down"][..], &at].concat(),
    ]
    .map(|arguments| berth(&arguments));
    assert!(outcomes.iter().all(|outcome| outcome.code == Some(0)), "{outcomes:?}");
}
