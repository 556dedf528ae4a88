"""Compares the CPU cost of a published port with that of HAProxy in TCP mode.

An emulated guest would be the bottleneck, so a network namespace takes over the NIC of a container VM.
"""
import contextlib
import json
import os
import re
import resource
import signal
import socket
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

import endpoints
from harness import Figures, Setup, cpu_seconds, daemon, ip, medians, run, wait_until, wait_until_idle
from pages import Blocks, exact, table

GUEST = ["nsenter", "--net=/run/netns/guest"]
# The server's HTTP port, and qperf's ports for control and data.
PORTS = HTTP, CONTROL, DATA = 8080, 19765, 19766
# HAProxy listens on the first address, and reaches the server at the second. berth listens on the third.
PROXY, SERVER, PUBLISHED = "127.0.0.2", "198.19.0.2", "127.0.0.1"
TIMEOUTS = "".join(f"  timeout {kind} 10m\n" for kind in ("connect", "client", "server"))
FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
# The client's ephemeral ports allow about 25,000 connections. The switch gives a container 60 % of its files.
CONNECTIONS = min(25_000, FILES * 59 // 100)
LOADS = {"requests": "Requests", "download": "MiB downloaded", "upload": "MiB uploaded"}


def gateway(setup: Setup) -> Blocks:
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
    with (endpoints.cell(setup, "qperf", "--hosts=1", "--replicas=1", "--spares=0", "--network-driver=kernel") as state,
          namespace_as_guest(Path(state))):
        with servers(setup), haproxy(setup, "proxy", [], proxy_configuration()) as proxy:
            results = {"HAProxy": medians(setup, partial(measure, setup, PROXY, proxy))}
            for threads in 0, 2:
                load_switch = partial(measure, setup, PUBLISHED, restart_switch(Path(state), threads))
                results[f"berth, `gateway_threads = {threads}`"] = medians(setup, load_switch)
        idle = medians(setup, partial(measure_idle, setup, Path(state)))
    rows: list[list[str | float]] = [
        [title, name, it[load, "rate"], it[load, "cpu"], it[load, "cpu"] / results["HAProxy"][load, "cpu"]]
        for load, title in LOADS.items() for name, it in results.items()]
    columns = ["Idle connections", "Switch's KiB for each", "µs to connect and fetch, first 100", "Last 100"]
    return {"gateway": table(["Work", "Proxy", "Per second", "Per CPU second", "Ratio to HAProxy"], rows),
            "connections": table(columns, [[exact(CONNECTIONS), *idle.values()]])}


def switch_of(state: Path) -> int:
    processes = json.loads((state / "cell.json").read_text())["processes"]
    return int(next(it["pid"] or 0 for it in processes if it["kind"] == "switch"))


@contextlib.contextmanager
def namespace_as_guest(state: Path) -> Iterator[None]:
    """Starts a container, and gives the name of its tap and its addresses to a veth pair."""
    run("docker", "run", "-d", "--name=server", *(f"--publish={PUBLISHED}:{port}:{port}" for port in PORTS), "qperf")
    nic = json.loads(run("docker", "container", "inspect", "server"))[0]["NetworkSettings"]["Networks"]["bridge"]
    ip("netns add guest", f"netns attach switch {switch_of(state)}")
    tap, = (it for it in json.loads(run("ip", "-j", "-n", "switch", "link")) if it["ifname"].startswith("b0"))
    name, mtu = tap["ifname"], tap["mtu"]
    ip(f"-n switch link set {name} down nomaster", f"-n switch link set {name} name unused",
       f"-n switch link add {name} mtu {mtu} up type veth peer name eth0 mtu {mtu} address {nic['MacAddress']} netns guest",
       f"-n guest addr add {nic['IPAddress']}/{nic['IPPrefixLen']} dev eth0", "-n guest link set eth0 up",
       f"link add proxy mtu {mtu} up type veth peer name eth1 mtu {mtu} netns guest", "addr add 198.19.0.1/24 dev proxy",
       f"-n guest addr add {SERVER}/24 dev eth1", "-n guest link set eth1 up")
    try:
        yield
    finally:
        ip("link del proxy", "netns del guest", "netns del switch")


def restart_switch(state: Path, threads: int) -> int:
    """Returns the process ID of the new switch, once it serves the port."""
    old = switch_of(state)
    arguments = Path(f"/proc/{old}/cmdline").read_text().split("\0")
    configuration = Path(arguments[arguments.index("--config") + 1])
    settings = re.sub(r"(?m)^gateway_threads.*\n", "", configuration.read_text())
    configuration.write_text(f"gateway_threads = {threads}\n{settings}")
    os.kill(old, signal.SIGKILL)
    wait_until("the new switch", lambda: switch_of(state) not in (0, old) and answers(PUBLISHED), 60)
    return switch_of(state)


def answers(address: str) -> bool:
    with contextlib.suppress(OSError), socket.create_connection((address, HTTP), 1) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return connection.recv(4) == b"HTTP"
    return False


def measure_idle(setup: Setup, state: Path) -> Figures:
    """Uses a new switch and a new server, so that neither has memory or connections from an earlier round."""
    with servers(setup):
        return idle_connections(restart_switch(state, 0))


def idle_connections(switch: int) -> Figures:
    """Opens connections one after another, with one request on each, and then checks that all still work."""
    def resident_kib() -> int:
        return int(re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{switch}/status").read_text())[0])

    def ask(connection: socket.socket) -> None:
        connection.sendall(b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n")
        if not connection.recv(1000).endswith(b"ok"):
            raise RuntimeError(f"no answer with {len(connections)} open connections")

    connections: list[socket.socket] = []
    before, times = resident_kib(), []
    with contextlib.ExitStack() as stack:
        for _ in range(CONNECTIONS):
            started = time.monotonic()
            connections.append(stack.enter_context(socket.create_connection((PUBLISHED, HTTP), 30)))
            ask(connections[-1])
            times.append((time.monotonic() - started) * 1e6)
        wait_until_idle()
        memory = resident_kib() - before
        for connection in connections:
            ask(connection)
    return {("each", "kib"): memory / CONNECTIONS, ("first", "us"): median(times[:100]),
            ("last", "us"): median(times[-100:])}


def proxy_configuration() -> str:
    listeners = "".join(f"listen p{port}\n  bind {PROXY}:{port}\n  server s {SERVER}:{port}\n" for port in PORTS)
    return f"  maxconn 200\ndefaults\n  mode tcp\n{TIMEOUTS}{listeners}"


@contextlib.contextmanager
def haproxy(setup: Setup, name: str, prefix: list[str], configuration: str) -> Iterator[int]:
    path = setup.work / f"{name}.cfg"
    path.write_text(f"global\n  nbthread 1\n{configuration}")
    with daemon(setup.work / f"{name}.log", *prefix, "haproxy", "-db", "-f", path) as process:
        yield process


@contextlib.contextmanager
def servers(setup: Setup) -> Iterator[None]:
    large = setup.work / "large"
    large.write_bytes(bytes(1 << 20))
    configuration = (f"  tune.bufsize {2 << 20}\n  maxconn {CONNECTIONS + 100}\n  no strict-limits\n"
                     f"defaults\n  mode http\n{TIMEOUTS}frontend web\n  bind :{HTTP}\n"
                     f"  http-request return content-type text/plain file {large} if {{ path /large }}\n"
                     "  http-request return content-type text/plain string ok\n")
    with haproxy(setup, "server", GUEST, configuration), daemon(setup.work / "qperf.log", *GUEST, "qperf", "-lp", CONTROL):
        wait_until("the server", lambda: answers(SERVER), 60)
        yield


def measure(setup: Setup, address: str, proxy: int) -> Figures:
    figures: Figures = {}
    for load in LOADS:
        before = cpu_seconds(proxy)
        rate = upload(setup, address) if load == "upload" else fetch(setup, address, load == "download")
        figures |= {(load, "rate"): rate, (load, "cpu"): rate * setup.seconds / (cpu_seconds(proxy) - before)}
    return figures


def fetch(setup: Setup, address: str, is_large: bool) -> float:
    """Returns the responses per second."""
    connections, path = (4, "large") if is_large else (64, "")
    output = run("wrk", "-t1", f"-c{connections}", f"-d{setup.seconds}s", f"http://{address}:{HTTP}/{path}")
    if "Socket errors" in output or "Non-2xx" in output or not (found := re.search(r"([1-9]\d*) requests in", output)):
        raise RuntimeError(f"requests to {address} failed:\n{output}")
    return int(found[1]) / setup.seconds


def upload(setup: Setup, address: str) -> float:
    """Returns the MiB/s that the server received."""
    output = run("qperf", address, *f"-lp {CONTROL} -ip {DATA} -t {setup.seconds} -uu tcp_bw".split())
    if not (found := re.search(r"\bbw\s*=\s*([1-9]\d*) bytes/sec", output)):
        raise RuntimeError(f"cannot parse the output of qperf:\n{output}")
    return int(found[1]) / 2**20
