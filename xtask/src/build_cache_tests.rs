//! Tests of `.ci/cached`, with Cargo on a small project.

use crate::process::{capture, command};

const PROJECT: &str = r#"
    git init -q first && cd first && mkdir .ci src && cp "$0" .ci && echo /target > .gitignore
    printf '[package]\nname = "a"\nedition = "2024"\n[workspace]\n' > Cargo.toml
    echo 'mod word; fn main() { println!("{}", word::WORD) }' > src/main.rs
    word() { echo "pub const WORD: &str = \"$1\";" > src/word.rs; touch -d 2001-01-01 src/word.rs; }
    run() { .ci/cached cargo run --quiet || echo failed; }
    word one
    git add . && git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false commit -qm a
"#;

/// Runs `script` in a new project with an empty cache, and returns the words of its output.
fn output(script: &str) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let mut bash = command("bash");
    bash.args([
        "-ec",
        &[PROJECT, script].concat(),
        concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/cached"),
    ]);
    bash.env_remove("BERTH_BUILD_CACHE_MIB").env_remove("CARGO_TARGET_DIR");
    bash.env("BERTH_CACHE", directory.path().join("cache")).current_dir(&directory);
    capture(&mut bash).unwrap().split_whitespace().map(str::to_owned).collect()
}

#[test]
fn edit_with_an_old_file_time_and_deleted_file_are_noticed() {
    let script = "run; word two; run; rm src/word.rs; run; word one; run";
    assert_eq!(output(script), ["one", "two", "failed", "one"]);
}

#[test]
fn clone_in_another_folder_reuses_the_build_of_a_restored_cache() {
    let script = "run; git clone -q . ../second; cd ../second
        cp -a $BERTH_CACHE ../saved; rm -r $BERTH_CACHE; mv ../saved $BERTH_CACHE
        .ci/cached cargo build --message-format=json | grep -o 'fresh\":[a-z]*'; ls";
    assert_eq!(output(script), ["one", "fresh\":true", "Cargo.lock", "Cargo.toml", "src"]);
}

#[test]
fn stray_files_damage_and_results_from_the_future_do_not_reach_the_build() {
    let script = "run; tree=$BERTH_CACHE/build/tree
        echo junk | tee $tree/build.rs > $tree/src/word.rs; run
        echo junk > $tree/.git/index; run
        find $tree/target -exec touch -d tomorrow {} +; word two; run; test ! -e target";
    assert_eq!(output(script), ["one", "one", "one", "two"]);
}

#[test]
fn edits_and_exit_status_of_the_command_reach_the_caller() {
    let script = ".ci/cached sh -c 'echo new > src/word.rs; exit 3' || echo $?; cat src/word.rs";
    assert_eq!(output(script), ["3", "new"]);
}

#[test]
fn command_runs_with_an_oversized_or_unusable_cache() {
    let script = "BERTH_BUILD_CACHE_MIB=1 run; test ! -e $BERTH_CACHE/build/tree
        BERTH_CACHE=/dev/null/cache run; ls -d target";
    assert_eq!(output(script), ["one", "one", "target"]);
}

#[test]
fn copy_has_the_history_and_branches_of_the_checkout() {
    let script = "git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false \
            commit -qm b --allow-empty
        git clone -q --depth 1 file://$PWD ../shallow; git clone -q . ../full
        for clone in shallow full; do ../$clone/.ci/cached git rev-list --count origin/HEAD; done";
    assert_eq!(output(script), ["1", "2"]);
}
