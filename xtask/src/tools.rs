//! The external programs that berth needs, each with its Debian package and its purpose. The check
//! looks for the program and not the package, because it may be installed another way.

use crate::packages::{QEMU, Tool};

/// Programs that `berth up` needs.
pub fn to_run() -> Vec<Tool> {
    let mut tools = vec![
        tool(QEMU, "qemu-system-x86", "runs each container as a virtual machine"),
        tool("qemu-img", "qemu-utils", "creates the delta disk of a container VM"),
        tool(
            "qemu-storage-daemon",
            "qemu-system-common",
            "opens volumes that no container is using",
        ),
        tool("mkfs.ext4", "e2fsprogs", "formats delta disks and volumes"),
        tool("ip", "iproute2", "gives every host of `berth up` a network namespace"),
        tool(
            "nft",
            "nftables",
            "lets guests connect out of these namespaces, and blocks inbound connections",
        ),
    ];
    tools.extend(to_make_assets());
    tools
}

/// Programs that a release build needs.
pub fn to_build_release() -> Vec<Tool> {
    vec![tool("make", "make", "builds the memory allocator of berth")]
}

/// Programs that coverage-guided fuzzing needs.
pub fn to_fuzz() -> Vec<Tool> {
    vec![tool("c++", "g++", "builds libFuzzer")]
}

/// Programs needed to build the initramfs.
pub fn to_make_assets() -> Vec<Tool> {
    vec![tool("xz", "xz-utils", "decompresses the modules of newer kernels")]
}

/// Programs needed to build images.
pub fn to_make_images() -> Vec<Tool> {
    let mut tools =
        vec![tool("mmdebstrap", "mmdebstrap", "builds the Debian file systems of images")];
    if !crate::packages::is_root() {
        tools.push(tool("newuidmap", "uidmap", "lets mmdebstrap run without root"));
    }
    tools
}

/// Programs that `cargo xtask lint` needs.
pub fn to_lint() -> Vec<Tool> {
    vec![
        tool("virtualenv", "virtualenv", "creates virtual environments for ruff and mypy"),
        tool("npm", "npm", "checks the web console"),
    ]
}

/// Programs that the unit tests need.
pub fn to_test_without_guests() -> Vec<Tool> {
    let mut tools = to_run();
    tools.push(tool(
        "unsquashfs",
        "squashfs-tools",
        "reads the base disks that berth builds from images",
    ));
    tools.push(tool("curl", "curl", "queries the API and reads metrics"));
    tools.push(tool("git", "git", "provides the history of the sources"));
    tools
}

/// Programs needed to run all tests.
pub fn to_test() -> Vec<Tool> {
    let mut tools = to_test_without_guests();
    tools.extend(to_make_images());
    tools.extend(to_build_release());
    tools.push(tool("virtualenv", "virtualenv", "creates virtual environments for test tools"));
    tools.push(tool("perl", "perl-base", "connects to containers from outside"));
    tools.push(tool(
        "docker-compose",
        "docker-compose",
        "is the standalone Compose that preceded the plugin",
    ));
    tools.push(tool("faketime", "faketime", "moves the clocks of installed machines"));
    tools.push(tool("keepalived", "keepalived", "moves a service's address between hosts"));
    tools.push(tool("npm", "npm", "tests the web console"));
    tools.push(tool("chromium", "chromium", "is the browser of those tests"));
    tools
}

/// Programs that the public suites for Docker's API need.
pub fn to_run_suites() -> Vec<Tool> {
    let mut tools = to_make_images();
    tools.extend([
        tool("virtualenv", "virtualenv", "creates a virtual environment for the suites"),
        tool("curl", "curl", "queries the endpoint in podman's tests"),
        tool("jq", "jq", "parses the responses in podman's tests"),
        tool("file", "file", "detects file types in podman's tests"),
    ]);
    tools
}

/// Programs that `cargo xtask bench` needs.
pub fn to_bench() -> Vec<Tool> {
    let own = [
        tool("qperf", "qperf", "measures published ports and outbound traffic"),
        tool("haproxy", "haproxy", "is the peer of published ports"),
        tool("wrk", "wrk", "sends requests to published ports"),
        tool("fio", "fio", "measures the host's disk"),
        tool("iptables", "iptables", "sets up the networks of Docker Engine"),
        tool("dmsetup", "dmsetup", "brings a library that Docker Engine links to"),
    ];
    [to_run(), to_make_images(), to_build_release(), own.to_vec()].concat()
}

/// Programs that `cargo xtask lab` needs.
pub fn to_run_lab() -> Vec<Tool> {
    [to_run(), to_make_images(), to_package()].concat()
}

/// Programs that `cargo xtask package` needs.
pub fn to_package() -> Vec<Tool> {
    let own = [
        tool("dpkg-deb", "dpkg", "builds the package"),
        tool("strip", "binutils", "removes debug information"),
        tool("gzip", "gzip", "compresses man pages"),
        tool("lintian", "lintian", "checks the package"),
    ];
    [to_make_assets(), to_build_release(), own.to_vec()].concat()
}

fn tool(program: &'static str, package: &'static str, why: &'static str) -> Tool {
    Tool { program, package, why }
}
