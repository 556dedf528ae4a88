"""Starts Nomad servers, registers nodes, and measures committed placements, for which no client runs."""
import concurrent.futures
import contextlib
import json
import socket
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import daemon, request, wait_until

# Each server listens on its port for HTTP, on the next for RPC, and on the one after that for gossip.
PORTS = [24640, 24650, 24660]
JOB_SIZE = 100
CHUNK = 1 << 16


def http(port: int, path: str, body: object = None) -> Any:
    return request(f"http://127.0.0.1:{port}/{path}", body)


def configuration(folder: Path, port: int, count: int) -> Path:
    path = folder / f"{port}.json"
    path.write_text(json.dumps({
        "name": f"s{port}", "data_dir": f"{folder}/{port}", "bind_addr": "127.0.0.1",
        "log_level": "ERROR", "disable_update_check": True,
        "advertise": dict.fromkeys(["http", "rpc", "serf"], "127.0.0.1"),
        "ports": {"http": port, "rpc": port + 1, "serf": port + 2},
        "consul": dict.fromkeys(["auto_advertise", "server_auto_join", "client_auto_join"], False),
        # All simulated clients connect from one address.
        "limits": {"rpc_max_conns_per_client": 0},
        "server": {"enabled": True, "bootstrap_expect": count, "heartbeat_grace": "1h",
                   "server_join": {"retry_join": [f"127.0.0.1:{PORTS[0] + 2}"], "retry_interval": "1s"}},
    }))
    return path


def has_keyring() -> bool:
    """Returns whether the keyring exists. Nomad's leader creates it once elected, and cannot place jobs without it."""
    try:
        return bool(http(PORTS[0], ".well-known/jwks.json")["keys"])
    except (OSError, RuntimeError):
        return False


@contextlib.contextmanager
def servers(work: Path, count: int) -> Iterator[int]:
    """Starts servers, and yields the HTTP port of their leader."""
    folder = Path(tempfile.mkdtemp(dir=work))
    with contextlib.ExitStack() as stack:
        for port in PORTS[:count]:
            path = configuration(folder, port, count)
            stack.enter_context(daemon(folder / f"{port}.log", "nomad", "agent", "-config", path))
        wait_until("Nomad's leader", has_keyring)
        yield int(http(PORTS[0], "v1/status/leader").split(":")[1]) - 1


class Connection:
    """An RPC connection to the server with the HTTP port `port`. The strings in its responses are bytes."""

    def __init__(self, port: int) -> None:
        # Imported late: xtask installs msgpack only after this script has validated its arguments.
        import msgpack  # type: ignore

        self.socket = socket.create_connection(("127.0.0.1", port + 1))
        self.socket.sendall(b"\x01")
        self.packer = msgpack.Packer()
        self.unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, use_list=False, read_size=CHUNK)
        self.parts: list[Any] = []

    def send(self, method: str, arguments: dict[str, Any]) -> None:
        parts = {"ServiceMethod": method, "Seq": 0}, {"Region": "global", **arguments}
        self.socket.sendall(b"".join(map(self.packer.pack, parts)))

    def receive(self) -> Any:
        """Reads from the socket once. Returns the response if it is complete, and otherwise `None`."""
        if not (data := self.socket.recv(CHUNK)):
            raise RuntimeError("Nomad closed an RPC connection")
        self.unpacker.feed(data)
        self.parts.extend(self.unpacker)
        if len(self.parts) < 2:
            return None
        (header, response), self.parts = self.parts, []
        if header[b"Error"]:
            raise RuntimeError(f"Nomad rejected a call: {header}")
        return response

    def close(self) -> None:
        self.socket.close()


def register_nodes(port: int, hosts: int, mhz: int, memory_mib: int) -> list[dict[str, Any]]:
    cores = [{"ID": core, "Grade": True, "BaseSpeed": mhz // 4, "MaxSpeed": mhz // 4} for core in range(4)]
    resources = {
        "Cpu": {"CpuShares": mhz}, "Processors": {"Topology": {"Nodes": b"\x00", "Cores": cores}},
        "Memory": {"MemoryMB": memory_mib}, "Disk": {"DiskMB": 1 << 22},
        "Networks": [{"Mode": "host", "Device": "eth0", "CIDR": "127.0.0.1/32", "IP": "127.0.0.1", "MBits": 1000}],
    }
    nodes: list[dict[str, Any]] = [{
        "ID": str(uuid.uuid4()), "SecretID": str(uuid.uuid4()), "Name": f"h{number}", "Datacenter": "dc1",
        "NodePool": "default", "Status": "ready", "SchedulingEligibility": "eligible",
        "Attributes": {"kernel.name": "linux", "driver.qemu": "1", "nomad.version": "1.11.0"},
        "Drivers": {"qemu": {"Detected": True, "Healthy": True}}, "NodeResources": resources,
    } for number in range(hosts)]
    with contextlib.closing(Connection(port)) as connection:
        for node in nodes:
            connection.send("Node.Register", {"Node": node})
            while connection.receive() is None:
                pass
    return nodes


def submit(port: int, number: int) -> str:
    task = {"Name": "vm", "Driver": "qemu", "Config": {"image_path": "x"}, "Resources": {"CPU": 500, "MemoryMB": 2048}}
    group = {"Name": "g", "Count": JOB_SIZE, "Tasks": [task], "Update": {"MaxParallel": 0}}
    job = {"ID": f"job{number}", "Type": "service", "Datacenters": ["dc1"], "TaskGroups": [group]}
    return str(http(port, "v1/jobs", {"Job": job})["EvalID"])


def wait_for_placement(port: int, evaluation: str) -> None:
    index = 0
    while (state := http(port, f"v1/evaluation/{evaluation}?index={index}&wait=60s"))["Status"] == "pending":
        index = state["ModifyIndex"]
    if state["Status"] != "complete" or state.get("FailedTGAllocs"):
        raise RuntimeError(f"Nomad did not place a job: {state}")


def placements_per_second(work: Path, hosts: int, jobs: int) -> float:
    with servers(work, len(PORTS)) as leader, concurrent.futures.ThreadPoolExecutor(8) as pool:
        register_nodes(leader, hosts, 64_000, 262_144)
        started = time.monotonic()
        for evaluation in list(pool.map(lambda number: submit(leader, number), range(jobs))):
            wait_for_placement(leader, evaluation)
        return jobs * JOB_SIZE / (time.monotonic() - started)
