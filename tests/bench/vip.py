"""Compares TCP throughput through a service's virtual IP with that of a direct connection to its only task."""
import json
import re
from functools import partial
from statistics import median

import endpoints
from harness import Figures, Setup, medians, run, wait_until
from pages import Blocks, table

# qperf's control port. Test data uses the next port.
PORT = 19765
NETWORK = "shop"
# The host of each client. The task runs on h1.
CLIENTS = {"one host": "h1", "two hosts, encrypted": "h2"}
# The order of the tests in a round. A steady drift of the machine's speed affects both paths equally.
ORDER = ["direct", "virtual", "virtual", "direct"]


def vip(setup: Setup) -> Blocks:
    rows: list[list[str | float]] = []
    for driver in "kernel", "switch":
        with endpoints.cell(setup, "qperf", "--hosts=2", f"--network-driver={driver}"):
            addresses = start_service(setup)
            for path, host in CLIENTS.items():
                client = start_client(setup, host)
                # The first connection of each path also makes TCG translate the guests' code.
                for address in addresses.values():
                    throughput(client, address, 1)
                figures = medians(setup, partial(measure, setup, client, addresses))
                direct, virtual = figures["direct", "tcp"], figures["virtual", "tcp"]
                rows.append([f"`{driver}`", path, direct, virtual, virtual / direct])
    return {"vip": table(["Driver", "Path", "Direct MiB/s", "Virtual IP MiB/s", "Ratio"], rows)}


def start_service(setup: Setup) -> dict[str, str]:
    """Starts a qperf server as a service on h1, and returns the address of each path to it."""
    run("docker", "swarm", "init")
    run("docker", "network", "create", "--driver=overlay", "--attachable", NETWORK)
    run("docker", "service", "create", "--detach", "--no-resolve-image", "--name=server", f"--network={NETWORK}",
        "--constraint=node.hostname==h1", "qperf", "qperf", "-lp", PORT)
    wait_until("the service's task", lambda: run("docker", "service", "ls", "--format={{.Replicas}}").startswith("1/1"))
    name = run("docker", "ps", "--filter=label=com.docker.swarm.service.name=server", "--format={{.Names}}").strip()
    check_host(setup, name, "h1")
    task, = json.loads(run("docker", "container", "inspect", name))
    service, = json.loads(run("docker", "service", "inspect", "server"))
    return {"direct": task["NetworkSettings"]["Networks"][NETWORK]["IPAddress"],
            "virtual": service["Endpoint"]["VirtualIPs"][0]["Addr"].partition("/")[0]}


def start_client(setup: Setup, host: str) -> str:
    """Starts an idle container on `host`, and returns its name."""
    name = f"client-{host}"
    run(setup.berth, "rule", "create", name, "--select", f"berth-bench={name}", "hosts", host)
    run("docker", "run", "-d", f"--name={name}", f"--label=berth-bench={name}", f"--network={NETWORK}", "qperf")
    check_host(setup, name, host)
    return name


def check_host(setup: Setup, name: str, host: str) -> None:
    if (actual := json.loads(run(setup.berth, "get", "container-vm", name, "-o", "json"))["host"]) != host:
        raise RuntimeError(f"{name} runs on {actual} instead of {host}")


def measure(setup: Setup, client: str, addresses: dict[str, str]) -> Figures:
    samples = [(path, throughput(client, addresses[path], setup.seconds)) for path in ORDER]
    return {(path, "tcp"): median(value for name, value in samples if name == path) for path in addresses}


def throughput(client: str, address: str, seconds: int) -> float:
    """Returns the MiB/s that the server received."""
    options = f"-lp {PORT} -ip {PORT + 1} -t {seconds} -ws 30 -uu tcp_bw"
    output = run("docker", "exec", client, "qperf", address, *options.split())
    if not (found := re.search(r"\bbw\s*=\s*([1-9]\d*) bytes/sec", output)):
        raise RuntimeError(f"cannot parse the output of qperf:\n{output}")
    return int(found[1]) / 2**20
