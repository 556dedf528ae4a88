//! The image definitions: the content and the runtime configuration of each image.
//!
//! The images replace the official images of the same names. They match the official configuration
//! where tests depend on it: working directories, volumes, ports and stop signals.

use crate::images::tree::Tree;

pub struct Recipe {
    pub name: &'static str,
    pub content: Content,
    pub command: &'static [&'static str],
    pub working_directory: &'static str,
    pub ports: &'static [&'static str],
    pub volumes: &'static [&'static str],
    pub stop_signal: Option<&'static str>,
}

pub enum Content {
    /// The static busybox binary, hard-linked under each applet name.
    Busybox,
    /// The static hello-world binary and nothing else.
    Hello,
    /// Debian as the base layer. If there are packages, an upper layer holds them and the changes
    /// made by `adjust`.
    Debian { packages: &'static [&'static str], adjust: fn(&mut Tree) },
    /// A single layer with these packages, from the Debian release [`NEWER_SUITE`].
    Newer { packages: &'static [&'static str] },
}

/// The Debian release in the images. It is independent of the build host, so that the images are
/// the same everywhere.
pub const SUITE: &str = "bookworm";
/// A Debian release whose Docker Engine works with current clients and buildx.
pub const NEWER_SUITE: &str = "trixie";

/// The Unix time of every date in the images. Newer file modification times are clamped to it.
pub const EPOCH: u64 = 1_700_000_000;
pub const EPOCH_TEXT: &str = "2023-11-14T22:13:20Z";

pub const SEARCH_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub const RECIPES: &[Recipe] = &[
    Recipe { name: "busybox", content: Content::Busybox, command: &["sh"], ..PLAIN },
    Recipe { name: "hello-world", content: Content::Hello, command: &["/hello"], ..PLAIN },
    Recipe {
        name: "debian",
        content: Content::Debian { packages: &[], adjust: |_| {} },
        command: &["bash"],
        ..PLAIN
    },
    Recipe {
        name: "redis",
        content: Content::Debian { packages: &["redis-server"], adjust: redis },
        command: &["redis-server", "--protected-mode", "no", "--dir", "/data"],
        working_directory: "/data",
        ports: &["6379/tcp"],
        volumes: &["/data"],
        ..PLAIN
    },
    Recipe {
        name: "nginx",
        // Includes ApacheBench, because nginx has no benchmark tool, and iptables to test
        // netfilter.
        content: Content::Debian {
            packages: &["nginx-light", "apache2-utils", "iptables"],
            adjust: nginx,
        },
        command: &["nginx", "-g", "daemon off;"],
        ports: &["80/tcp"],
        stop_signal: Some("SIGQUIT"),
        ..PLAIN
    },
    Recipe {
        name: "postgres",
        // No `initdb` is needed, because installing the Debian package creates an empty database.
        content: Content::Debian { packages: &["postgresql-15"], adjust: |_| {} },
        command: &["pg_ctlcluster", "--foreground", "15", "main", "start"],
        ports: &["5432/tcp"],
        stop_signal: Some("SIGINT"),
        ..PLAIN
    },
    Recipe {
        name: "python",
        content: Content::Debian {
            packages: &["python3", "libpython3.11-testsuite"],
            adjust: |_| {},
        },
        command: &["python3"],
        ..PLAIN
    },
    Recipe {
        name: "openjdk",
        content: Content::Debian { packages: &["openjdk-17-jdk-headless"], adjust: |_| {} },
        command: &["jshell"],
        ..PLAIN
    },
    Recipe {
        name: "fio",
        content: Content::Debian { packages: &["fio"], adjust: |_| {} },
        command: &["fio", "--version"],
        ..PLAIN
    },
    Recipe {
        name: "qperf",
        content: Content::Debian { packages: &["qperf"], adjust: |_| {} },
        command: &["qperf"],
        ..PLAIN
    },
    Recipe {
        name: "dockerd",
        content: Content::Newer { packages: &["docker.io", "docker-cli", "ca-certificates"] },
        command: &["dockerd"],
        ..PLAIN
    },
];

const PLAIN: Recipe = Recipe {
    name: "",
    content: Content::Hello,
    command: &[],
    working_directory: "",
    ports: &[],
    volumes: &[],
    stop_signal: None,
};

fn redis(tree: &mut Tree) {
    tree.directory("data", 0o755, 0, 0);
}

/// Redirects the logs to stdout and stderr, as the official image does.
fn nginx(tree: &mut Tree) {
    tree.symlink("var/log/nginx/access.log", "/dev/stdout");
    tree.symlink("var/log/nginx/error.log", "/dev/stderr");
}
