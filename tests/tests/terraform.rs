//! OpenTofu with the Docker provider, against an installed cell with simulated VMs.

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::from_environment;
use berth_tests::machines::{Machines, NAS, join_commands};
use berth_tests::namespaces::ran_as_root;

const SETTINGS: &str = "cd $COMMON; unset LD_PRELOAD; \
    export CHECKPOINT_DISABLE=1 TF_INPUT=0 TF_CLI_ARGS=-no-color \
    DOCKER_HOST=tcp://10.84.66.1:7111 DOCKER_CERT_PATH=$(echo ~/.docker/contexts/tls/*/docker)";
const PLUGIN: &str = "plugins/registry.opentofu.org/kreuzwerker/docker/4.2.0/linux_amd64";

#[test]
fn terraform_plan_is_empty_after_each_change_and_during_a_failover() {
    if ran_as_root() {
        return;
    }
    let (_claims, cell) = (Claims::begin(), &Machines::create("tf", 66, 2));
    install(cell);
    let tofu =
        |line: &str| cell.ok(1, &format!("{SETTINGS}; {} {line} >&2", from_environment("TOFU")));
    let is_unchanged = || tofu("plan -detailed-exitcode");
    tofu("init -plugin-dir=plugins");
    for variables in ["", "release = 2", "release = 2\npassword = 2"] {
        claim(&format!("the plan is empty during and after an apply with {variables:?}"));
        std::fs::write(cell.path("terraform.tfvars"), variables).expect("a file");
        tofu("apply -auto-approve");
        is_unchanged();
        cell.until(1, "berth get services web -o json | grep 'converged.: true'");
        is_unchanged();
    }
    assert_eq!(cell.ok(1, "docker -c berth secret ls --format '{{.Name}}'"), "password-2");

    claim("the plan is empty while a container waits for a host, and after its failover");
    cell.cut_power(2);
    is_unchanged();
    cell.until(1, "berth get vms db -o json | grep 'phase.: .waiting'");
    is_unchanged();
    cell.ok(1, "berth maintenance h1 --off");
    cell.until(1, "berth get vms | grep 'db .*running .* h1 '");
    is_unchanged();

    claim("the plan is empty after a migration and an admin's change");
    cell.boot(2);
    cell.mount_nas(2);
    cell.until(1, "berth migrate db --to h2");
    cell.ok(1, "berth volume label data backup=daily");
    is_unchanged();

    claim("destroy leaves nothing");
    tofu("destroy -auto-approve");
    cell.until(1, "left=$(for it in container volume service secret config; do docker -c berth $it ls -q; done); [ -z \"$left\" ]");
}

/// Only host 2 takes VMs at first.
fn install(cell: &Machines) {
    [1, 2].into_iter().for_each(|n| cell.mount_nas(n));
    let shared = format!("--datastore shared={NAS}");
    let printed = cell.ok(1, &format!("berth init --set hypervisor=simulated {shared}"));
    cell.ok(2, &format!("{} {shared}", join_commands(&printed)[0]));
    cell.ok(1, &format!("docker -c berth load -i {}", Cell::image_archive("busybox").display()));
    cell.ok(1, "berth endpoint set default --placement-labels false; docker -c berth swarm init");
    cell.ok(1, "berth maintenance h1; ip route del default");
    let provider = from_environment("TOFU_DOCKER");
    cell.ok(1, &format!("cd $COMMON; mkdir -p {PLUGIN}; cp {provider} {PLUGIN}"));
    std::fs::write(cell.path("main.tf"), include_str!("../suites/terraform.tf")).expect("a file");
}
