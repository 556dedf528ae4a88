"""Serves an image archive from docker-registry, without loading the image into the cell first."""

import hashlib
import json
import os
import subprocess
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

OCI = "application/vnd.oci.image"


def write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def store(archive: Path, root: Path) -> None:
    """Writes a `docker save` archive as `postgres:latest`, in the layout of the registry's file system driver."""
    repository = root / "repositories/postgres"

    def add(data: bytes, kind: str, links: str = "_layers") -> dict[str, Any]:
        digest = hashlib.sha256(data).hexdigest()
        write(root / "blobs/sha256" / digest[:2] / digest / "data", data)
        write(repository / links / "sha256" / digest / "link", f"sha256:{digest}".encode())
        return {"mediaType": f"{OCI}.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    with tarfile.open(archive) as tar:
        def read(name: str) -> bytes:
            file = tar.extractfile(name)
            assert file, name
            return file.read()

        saved = json.loads(read("manifest.json"))[0]
        manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json",
                    "config": add(read(saved["Config"]), "config.v1+json"),
                    "layers": [add(read(name), "layer.v1.tar") for name in saved["Layers"]]}
    digest = add(json.dumps(manifest).encode(), "manifest.v1+json", "_manifests/revisions")["digest"]
    write(repository / "_manifests/tags/latest/current/link", digest.encode())


@contextmanager
def serve(archive: Path, host: dict[str, Any], port: int, work: Path) -> Iterator[str]:
    """Runs the registry on `host`, an entry of cell.json, and yields the image's reference."""
    store(archive, work / "images/docker/registry/v2")
    address = f"{host['address']}:{port}"
    config, log = work / "registry.yml", work / "registry.log"
    config.write_text(f"version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {work}/images\nhttp:\n  addr: {address}\n")
    namespace = ["ip", "netns", "exec", host["namespace"]] if host["namespace"] else []
    with log.open("w") as file:
        process = subprocess.Popen([*namespace, os.environ["DOCKER_REGISTRY"], "serve", config], stdout=file, stderr=file)
    try:
        deadline = time.monotonic() + 30
        while "listening on" not in log.read_text():
            assert process.poll() is None and time.monotonic() < deadline, f"the registry did not start:\n{log.read_text()}"
            time.sleep(0.1)
        yield f"{address}/postgres:latest"
    finally:
        process.terminate()
        process.wait()
