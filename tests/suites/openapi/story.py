"""Runs PostgreSQL through the generated Python client. Arguments: the API's URL, the image, and a free port."""

import json
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar

import httpx
from berth_api import Client, models
from berth_api.api.container_vms import (
    create_container_vm, delete_container_vm, exec_container_vm, get_container_vm, get_container_vm_logs,
    patch_container_vm, start_container_vm, stop_container_vm,
)
from berth_api.api.images import delete_image, get_image, pull_image
from berth_api.api.migrations import migrate_container_vm
from berth_api.api.networks import create_endpoint_network, delete_endpoint_network, get_endpoint_network
from berth_api.api.volumes import create_volume, delete_volume, get_volume
from berth_api.types import Response

T = TypeVar("T")
API, IMAGE, PORT = sys.argv[1], sys.argv[2], int(sys.argv[3])
ENDPOINT, NAME, MIB = "default", "openapi-python", 1 << 20
# The programs on PATH are Perl wrappers, which take seconds to start under TCG.
BIN = "/usr/lib/postgresql/15/bin"
SERVER = [f"{BIN}/postgres", "--config-file=/etc/postgresql/15/main/postgresql.conf", "--listen_addresses=*",
          "--unix_socket_directories=/tmp"]
client = Client(API, timeout=httpx.Timeout(330), raise_on_unexpected_status=True, httpx_args={"trust_env": False})


def expect(kind: type[T], response: Response[Any]) -> T:
    assert isinstance(response.parsed, kind), f"{response.status_code} {response.content!r}"
    return response.parsed


def expect_status(status: int, response: Response[Any]) -> None:
    assert response.status_code == status, f"{response.status_code} {response.content!r}"


def until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {description}"
        time.sleep(0.5)


def execute(*command: str) -> models.ExecResultView:
    body = models.ExecOptions(command=list(command), user="postgres")
    return expect(models.ExecResultView, exec_container_vm.sync_detailed(NAME, client=client, body=body))


def sql(statement: str) -> str:
    result = execute(f"{BIN}/psql", "-qAt", "-c", statement)
    assert result.exit_code == 0, result
    return result.stdout.strip()


def speaks_postgresql() -> bool:
    """Sends an SSLRequest to the published port. PostgreSQL replies with one letter."""
    try:
        with socket.create_connection(("127.0.0.1", PORT), timeout=10) as connection:
            connection.sendall(struct.pack("!II", 8, 80877103))
            return connection.recv(1) in (b"S", b"N")
    except OSError:
        return False


def await_database() -> None:
    until("the published port responds", speaks_postgresql)
    until("the database accepts queries", lambda: execute(f"{BIN}/pg_isready").exit_code == 0)


def add_row(count: int) -> None:
    """Adds a row, and checks that all earlier rows are still there."""
    rows = sql(f"insert into steps values ({count}); select n from steps order by n")
    assert rows.split() == [str(n + 1) for n in range(count)], rows


def resize(memory: int) -> None:
    body = models.ContainerVmPatch(memory_bytes=memory)
    expect_status(200, patch_container_vm.sync_detailed(NAME, client=client, body=body))


def check_memory(memory: int) -> None:
    until(f"the limit is {memory}", lambda: execute("cat", "/sys/fs/cgroup/memory.max").stdout.strip() == str(memory))


def inspect() -> models.ContainerVmView:
    return expect(models.ContainerVmView, get_container_vm.sync_detailed(NAME, client=client))


def create() -> None:
    pull = models.PullRequest(reference=IMAGE, endpoint=ENDPOINT)
    assert IMAGE in expect(models.ImageView, pull_image.sync_detailed(client=client, body=pull)).references
    volume = models.NewVolumeRequest(name=NAME, size_bytes=1024 * MIB)
    expect(models.VolumeView, create_volume.sync_detailed(ENDPOINT, client=client, body=volume))
    network = models.NewNetworkRequest(name=NAME)
    expect(models.EndpointNetworkView, create_endpoint_network.sync_detailed(ENDPOINT, client=client, body=network))
    request = models.ContainerVmRequest(
        name=NAME, endpoint=ENDPOINT, image=IMAGE, command=SERVER, environment=["PGHOST=/tmp"], user="postgres", start=True,
        demand=models.DemandRequest(memory_bytes=256 * MIB),
        mounts=[models.MountRequest(source=NAME, path="/var/lib/postgresql")],
        networks=[models.NetworkAttachment(network=NAME)], ports=[models.PortRequest(port=5432, host_port=PORT)])
    vm = expect(models.ContainerVmView, create_container_vm.sync_detailed(client=client, body=request, wait=True))
    assert vm.published_ports and vm.published_ports[0].host_port == PORT, vm
    assert vm.nics and vm.nics[0].network == NAME, vm


def migrate_while_following() -> None:
    # The generated function returns only when the stream ends, so stream through the client's connection.
    with client.get_httpx_client().stream("GET", f"/v1/container-vms/{NAME}/logs", params={"follow": True}) as log:
        log.raise_for_status()
        before, started = inspect(), sql("select pg_postmaster_start_time()")
        body = models.MigrationRequest()
        expect_status(200, migrate_container_vm.sync_detailed(NAME, client=client, body=body, wait=True))
        assert inspect().host != before.host
        assert sql("select pg_postmaster_start_time()") == started
        sql("do $$ begin raise log 'after the migration'; end $$")
        deadline = time.monotonic() + 120
        for line in log.iter_lines():
            assert time.monotonic() < deadline, "the followed log lacks the new line"
            if line.startswith("data:") and "LOG:  after the migration" in json.loads(line[5:]).get("text", ""):
                break
        else:
            raise AssertionError("the followed log ended early")
    lines = expect(models.LogsView, get_container_vm_logs.sync_detailed(NAME, client=client)).lines
    assert any("after the migration" in line.text for line in lines), lines


def delete() -> None:
    expect_status(204, delete_container_vm.sync_detailed(NAME, client=client, force=True, wait=True))
    expect_status(204, delete_volume.sync_detailed(ENDPOINT, NAME, client=client))
    expect_status(204, delete_endpoint_network.sync_detailed(ENDPOINT, NAME, client=client))
    expect_status(204, delete_image.sync_detailed(IMAGE, client=client, endpoint=ENDPOINT))
    expect_status(404, get_container_vm.sync_detailed(NAME, client=client))
    expect_status(404, get_endpoint_network.sync_detailed(ENDPOINT, NAME, client=client))
    expect_status(404, get_image.sync_detailed(IMAGE, client=client, endpoint=ENDPOINT))
    until("the volume is gone", lambda: get_volume.sync_detailed(NAME, client=client).status_code == 404)
    until("the port is closed", lambda: not speaks_postgresql())


def main() -> None:
    create()
    await_database()
    sql("create table steps (n int)")
    add_row(1)

    resize(192 * MIB)
    check_memory(192 * MIB)
    add_row(2)

    migrate_while_following()
    until("the published port responds after the migration", speaks_postgresql)
    add_row(3)

    expect_status(200, stop_container_vm.sync_detailed(NAME, client=client, body=models.StopRequest(), wait=True))
    resize(384 * MIB)
    expect_status(200, start_container_vm.sync_detailed(NAME, client=client, wait=True))
    await_database()
    check_memory(384 * MIB)
    add_row(4)
    delete()


if __name__ == "__main__":
    main()
