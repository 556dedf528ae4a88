"""Calls every GET of the document through the generated client. Arguments: the URLs of both APIs, and busybox.tar."""

import importlib
import json
import re
import sys
from pathlib import Path
from typing import Any

import httpx
from berth_api import Client
from berth_api.models import ProblemView

# Reads that return a documented problem on a simulated cell without failures, uplinks, backup stores or files.
PROBLEMS = {"getIncident": 404, "getNetwork": 404, "getContainerNetwork": 404, "listBackups": 409,
            "listBackupDetails": 409, "getArchive": 409,
            "openTerminal": 409}
# Optional parameters that these reads need.
OPTIONAL = {"getImage": ["endpoint"], "listBackups": ["store"], "listBackupDetails": ["store"]}
SELECT = [{"label": "app", "op": "in", "values": ["web"]}]


def populate(http: httpx.Client, docker: str, busybox: Path) -> dict[str, Any]:
    """Creates objects to read, and returns a value for each required parameter."""
    def send(method: str, path: str, body: object) -> Any:
        response = http.request(method, f"/v1/{path}", json=body)
        assert response.is_success, f"{method} {path}: {response.text}"
        return response.json()

    http.post(f"{docker}/images/load", content=busybox.read_bytes()).raise_for_status()
    http.post(f"{docker}/volumes/create", json={"Name": "sample"}).raise_for_status()
    http.post(f"{docker}/networks/create", json={"Name": "sample"}).raise_for_status()
    demand = {"cpu_millis": 100, "memory_bytes": 64 << 20}
    vm = send("POST", "container-vms?wait=true", {"name": "sample", "endpoint": "default", "image": "busybox",
              "command": ["sleep", "600"], "labels": {"app": "web"}, "demand": demand, "start": True,
              "networks": [{"network": "sample"}]})
    send("POST", "container-vms/sample/migrate?wait=true", {})
    send("POST", "clusters/default/rolling-maintenance", {"hosts": [vm["host"]]})
    send("POST", "clusters/default/rolling-maintenance/cancel", None)
    send("PATCH", "endpoints/default/docker", {"privileged": True})
    send("POST", "container-vms?wait=true", {"name": "pod", "endpoint": "default", "image": "busybox", "privileged": True,
         "command": ["sleep", "600"], "labels": {"berth-pod": "pod", "berth-pod.project": "sample"}, "demand": demand})
    send("POST", "placements", {"request": {"demand": demand}, "reserve": True})
    send("POST", "rules", {"name": "sample", "rule": {"kind": "apart", "scope": "host"}, "select": SELECT})
    send("PUT", "endpoints/default/volume-schedules/sample", {"every_minutes": 1440, "keep": 7, "select": SELECT})
    for kind in ["secrets", "configs"]:
        send("POST", kind, {"name": "sample", "endpoint": "default", "data_base64": "aGVsbG8="})
    service = {"name": "sample", "endpoint": "default", "image": "busybox", "command": ["sleep", "600"]}
    send("POST", "services", service | demand)
    return dict.fromkeys(["container", "volume", "network", "rule", "name", "service", "secret", "config"], "sample") | {
        "cluster": "default", "endpoint": "default", "label": "default", "host": vm["host"], "datastore": vm["datastore"],
        "store": "default", "image": "busybox", "incident": "1", "migration": "1", "path": "/etc",
        "placement": send("GET", "placements", None)["items"][0]["id"]}


def read(client: Client, operation: dict[str, Any], values: dict[str, Any]) -> None:
    name = operation["operationId"]
    module = re.sub("(?=[A-Z])", "_", name).lower()
    function = importlib.import_module(f"berth_api.api.{operation['tags'][0].replace('-', '_')}.{module}").sync_detailed
    needed = [it["name"] for it in operation.get("parameters", []) if it.get("required")]
    arguments = {key: values[key] for key in needed + OPTIONAL.get(name, [])}
    response = function(client=client, **arguments)
    assert response.status_code == PROBLEMS.get(name, 200), f"{response.status_code} {response.content[:300]!r}"
    assert response.parsed is not None and isinstance(response.parsed, ProblemView) == (name in PROBLEMS)
    if any(it["name"] == "fields" for it in operation.get("parameters", [])):
        # If a response does not fit its model, the client falls back to the untyped form for `fields`.
        expected = operation["responses"]["200"]["content"]["application/json"]["schema"]["anyOf"][0]["$ref"]
        assert type(response.parsed).__name__ in (expected.split("/")[-1], "ProblemView"), type(response.parsed)


def main() -> None:
    api, docker, busybox = sys.argv[1:]
    client = Client(api, timeout=httpx.Timeout(120), raise_on_unexpected_status=True, httpx_args={"trust_env": False})
    values = populate(client.get_httpx_client(), docker, Path(busybox))
    operations = [path["get"] for path in json.loads(Path("openapi.json").read_text())["paths"].values() if "get" in path]
    failures = []
    for operation in operations:
        try:
            read(client, operation, values)
        except Exception as error:
            failures.append(f"{operation['operationId']}: {error!r}")
    print(f"{len(operations) - len(failures)} of {len(operations)} reads passed", *failures, sep="\n")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
