//! The `berth.*` labels and options that Docker clients set, as `name=value`.
//!
//! A scope is the docker command that accepts the label, with `{}` as a placeholder. The binary
//! cannot list its labels, so there is only `labels.hidden.txt`, which follows the documentation.

use berth_tests::docker::Docker;

use super::list::{self, Item};
use super::simulated_cell;

/// An archive without files.
const EMPTY_TAR: [u8; 1024] = [0; 1024];

#[test]
fn released_labels_and_values_are_still_honoured() {
    let cell = simulated_cell("rn-labels", 29600);
    let docker = cell.docker(1);
    docker.run_with_input(&["import", "-", "empty"], Some(&EMPTY_TAR)).expect_success("import");
    docker.ok(&["network", "create", "front"]);
    docker.ok(&["swarm", "init"]);
    for kind in ["config", "secret"] {
        docker.run_with_input(&[kind, "create", "known", "-"], Some(b"text")).expect_success(kind);
    }
    let create = "create --pull never --label {} empty true";
    let absent = [(create, "berth.absent=1"), (create, "berth.ha=absent")];
    let released = list::hidden("labels");
    assert!(!released.is_empty(), "no release has a labels.hidden.txt");
    list::assert_kept(&released, &absent, |item| is_honoured(&docker, item));
}

/// Whether berth interprets a label. berth stores unknown labels without complaint, so the test is
/// that it rejects an invalid value for this label and accepts the valid value.
fn is_honoured(docker: &Docker, (command, label): &Item) -> bool {
    let run = |label: &str| {
        let unique = format!("n{}", rand::random::<u64>());
        let line = command.replace("{}", label).replace("{name}", &unique);
        docker.run(&line.split(' ').collect::<Vec<_>>())
    };
    let (name, _) = label.split_once('=').expect("name=value");
    let invalid = run(&format!("{name}=?:?"));
    // In a list of secrets or configs, the text before the colon is a name.
    let is_named = [name, "?:?", " ? not found"].iter().any(|it| invalid.stderr.contains(it));
    invalid.code != Some(0) && is_named && run(label).code == Some(0)
}
