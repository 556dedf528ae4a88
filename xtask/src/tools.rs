//! The programs of other projects that berth needs, each with the Debian package that brings it and
//! the reason why. What is decided by is the program, not the package: a machine may have it from
//! elsewhere.

use crate::packages::{QEMU, Tool};

/// What `berth up` needs.
pub fn to_run() -> Vec<Tool> {
    let mut tools = vec![
        tool(QEMU, "qemu-system-x86", "runs each container as a virtual machine"),
        tool("qemu-img", "qemu-utils", "makes the writable disk of a container VM"),
        tool("qemu-storage-daemon", "qemu-system-common", "opens volumes that no container has"),
        tool("mkfs.ext4", "e2fsprogs", "formats writable disks"),
        tool("ip", "iproute2", "gives every host of `berth up` a network namespace"),
        tool("nft", "nftables", "lets guests out of these namespaces, and nobody in"),
    ];
    tools.extend(to_make_assets());
    tools
}

/// What a release build needs.
pub fn to_build_release() -> Vec<Tool> {
    vec![tool("make", "make", "builds the memory allocator of berth")]
}

/// What making the initramfs needs.
pub fn to_make_assets() -> Vec<Tool> {
    vec![tool("xz", "xz-utils", "unpacks kernel modules, which newer kernels compress")]
}

/// What making images needs.
pub fn to_make_images() -> Vec<Tool> {
    let mut tools =
        vec![tool("mmdebstrap", "mmdebstrap", "makes the Debian file systems of images")];
    if !crate::packages::is_root() {
        tools.push(tool("newuidmap", "uidmap", "lets mmdebstrap work without being root"));
    }
    tools
}

/// What `cargo xtask test --quick` needs.
pub fn to_test_without_guests() -> Vec<Tool> {
    let mut tools = to_run();
    tools.push(tool("unsquashfs", "squashfs-tools", "reads the disks that berth makes of images"));
    tools.push(tool("curl", "curl", "asks the API and reads metrics"));
    tools.push(tool("virtualenv", "virtualenv", "keeps ruff and schemathesis apart"));
    tools
}

/// What all tests need.
pub fn to_test() -> Vec<Tool> {
    let mut tools = to_test_without_guests();
    tools.extend(to_make_images());
    tools.extend(to_build_release());
    tools.push(tool("git", "git", "has the sources of the last release"));
    tools.push(tool("perl", "perl-base", "speaks with containers from outside"));
    tools.push(tool("docker-compose", "docker-compose", "is Compose as it was before the plugin"));
    tools
}

/// What the public suites for Docker's API need.
pub fn to_run_suites() -> Vec<Tool> {
    let mut tools = to_make_images();
    tools.extend([
        tool("virtualenv", "virtualenv", "keeps the Python packages of the suites apart"),
        tool("curl", "curl", "asks the endpoint in podman's tests"),
        tool("jq", "jq", "reads the answers in podman's tests"),
        tool("file", "file", "tells archives from text in podman's tests"),
    ]);
    tools
}

/// What `cargo xtask lab` needs.
pub fn to_run_lab() -> Vec<Tool> {
    [to_run(), to_make_images(), to_package()].concat()
}

/// What `cargo xtask package` needs.
pub fn to_package() -> Vec<Tool> {
    let own = [
        tool("dpkg-deb", "dpkg", "builds the package"),
        tool("strip", "binutils", "removes debug information"),
        tool("gzip", "gzip", "compresses man pages"),
    ];
    [to_make_assets(), to_build_release(), own.to_vec()].concat()
}

fn tool(program: &'static str, package: &'static str, why: &'static str) -> Tool {
    Tool { program, package, why }
}
