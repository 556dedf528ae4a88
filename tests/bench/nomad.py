"""Measures committed placements of three Nomad servers. No clients run, so no allocation is started."""
import concurrent.futures
import contextlib
import json
import socket
import tempfile
import time
import urllib.request
import uuid
from pathlib import Path
from typing import Any

from harness import daemon, wait_until

# Each server listens on its port for HTTP, on the next for RPC, and on the one after that for gossip.
PORTS = [24640, 24650, 24660]
JOB_SIZE = 100


def http(port: int, path: str, body: object = None) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/{path}", json.dumps(body).encode() if body else None, 120) as response:
        return json.load(response)


def configuration(folder: Path, port: int) -> Path:
    path = folder / f"{port}.json"
    path.write_text(json.dumps({
        "name": f"s{port}", "data_dir": f"{folder}/{port}", "bind_addr": "127.0.0.1",
        "log_level": "ERROR", "disable_update_check": True,
        "advertise": dict.fromkeys(["http", "rpc", "serf"], "127.0.0.1"),
        "ports": {"http": port, "rpc": port + 1, "serf": port + 2},
        "consul": dict.fromkeys(["auto_advertise", "server_auto_join", "client_auto_join"], False),
        "server": {"enabled": True, "bootstrap_expect": len(PORTS), "heartbeat_grace": "1h",
                   "server_join": {"retry_join": [f"127.0.0.1:{PORTS[0] + 2}"], "retry_interval": "1s"}},
    }))
    return path


def has_keyring() -> bool:
    """Returns whether the keyring exists. Nomad's leader creates it once elected, and cannot place jobs without it."""
    try:
        return bool(http(PORTS[0], ".well-known/jwks.json")["keys"])
    except OSError:
        return False


def register_nodes(rpc_port: int, hosts: int) -> None:
    # Imported late: xtask installs msgpack only after this script has validated its arguments.
    import msgpack  # type: ignore

    cores = [{"ID": core, "Grade": True, "BaseSpeed": 16000, "MaxSpeed": 16000} for core in range(4)]
    resources = {
        "Cpu": {"CpuShares": 64000}, "Processors": {"Topology": {"Nodes": b"\x00", "Cores": cores}},
        "Memory": {"MemoryMB": 262144}, "Disk": {"DiskMB": 1 << 22},
        "Networks": [{"Mode": "host", "Device": "eth0", "CIDR": "127.0.0.1/32", "IP": "127.0.0.1", "MBits": 1000}],
    }
    with socket.create_connection(("127.0.0.1", rpc_port)) as connection:
        connection.sendall(b"\x01")
        responses = msgpack.Unpacker(connection.makefile("rb", buffering=0), raw=True, strict_map_key=False)
        for number in range(hosts):
            node = {
                "ID": str(uuid.uuid4()), "SecretID": str(uuid.uuid4()), "Name": f"h{number}", "Datacenter": "dc1",
                "NodePool": "default", "Status": "ready", "SchedulingEligibility": "eligible",
                "Attributes": {"kernel.name": "linux", "driver.qemu": "1", "nomad.version": "1.11.0"},
                "Drivers": {"qemu": {"Detected": True, "Healthy": True}}, "NodeResources": resources,
            }
            request = [{"ServiceMethod": "Node.Register", "Seq": number}, {"Node": node, "Region": "global"}]
            connection.sendall(b"".join(map(msgpack.packb, request)))
            header, _ = next(responses), next(responses)
            if header[b"Error"]:
                raise RuntimeError(f"Nomad rejected a node: {header}")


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
    folder = Path(tempfile.mkdtemp(dir=work))
    with contextlib.ExitStack() as servers, concurrent.futures.ThreadPoolExecutor(8) as pool:
        for port in PORTS:
            servers.enter_context(daemon(folder / f"{port}.log", "nomad", "agent", "-config", configuration(folder, port)))
        wait_until("Nomad's leader", has_keyring)
        leader = int(http(PORTS[0], "v1/status/leader").split(":")[1]) - 1
        register_nodes(leader + 1, hosts)
        started = time.monotonic()
        for evaluation in list(pool.map(lambda number: submit(leader, number), range(jobs))):
            wait_for_placement(leader, evaluation)
        return jobs * JOB_SIZE / (time.monotonic() - started)
