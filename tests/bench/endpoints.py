"""Starts the Docker endpoints that are compared: a local cell and a Docker Engine."""
import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness import Setup, daemon, ip, run, wait_until_idle

CELL = "tcp://127.0.0.1:7111"
API = "http://127.0.0.1:7101"
OUTSIDE = "198.18.0.2"
ENGINE = "198.18.0.3"


def create_lan() -> None:
    """Bridges this network namespace to two new namespaces: an external machine, and Docker Engine with its firewall."""
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "none", "/run/netns")
    # sysfs shows the interfaces of the namespace that mounted it.
    sysfs = Path(tempfile.mkdtemp())
    run("mount", "-t", "sysfs", "none", sysfs)
    run("mount", "--rbind", "/sys/fs/cgroup", sysfs / "fs/cgroup")
    run("mount", "--move", sysfs, "/sys")
    sysfs.rmdir()
    ip("link set lo up", "link add lan up type bridge", "addr add 198.18.0.1/24 dev lan")
    for name, address in ("outside", OUTSIDE), ("engine", ENGINE):
        ip(f"netns add {name}", f"link add {name} up master lan type veth peer name eth0 netns {name}")
        ip(f"-n {name} addr add {address}/24 dev eth0", f"-n {name} link set eth0 up", f"-n {name} link set lo up")


@contextlib.contextmanager
def cell(setup: Setup, image: str, *options: str) -> Iterator[str]:
    """Starts a local cell and yields its state directory."""
    with tempfile.TemporaryDirectory(dir=setup.work) as state:
        up = ["up", "--name=bench", f"--state={state}", f"--assets={setup.assets}", f"--preload={setup.images}/{image}.tar"]
        with daemon(setup.work / "cell.log", setup.berth, *up, *options, ready="DOCKER_HOST="):
            run("docker", "-H", CELL, "run", "--rm", image, "true")
            wait_until_idle()
            yield state


@contextlib.contextmanager
def engine(setup: Setup, image: str) -> Iterator[str]:
    """Starts a Docker Engine and yields its DOCKER_HOST."""
    root = Path(tempfile.mkdtemp(dir=setup.work))
    host = f"unix://{root}/socket"
    (root / "config").write_text("{}")
    options = [f"--host={host}", f"--config-file={root}/config", f"--data-root={root}/data", f"--exec-root={root}/run",
               f"--pidfile={root}/pid", "--containerd-namespace=berth-bench"]
    dockerd = ["nsenter", "--net=/run/netns/engine", "unshare", "--mount", "dockerd"]
    with daemon(root / "log", *dockerd, *options, ready="API listen on"):
        run("docker", "-H", host, "load", "-i", setup.images / f"{image}.tar")
        yield host
