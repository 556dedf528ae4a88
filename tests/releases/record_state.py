#!/usr/bin/env python3
"""Runs a berth release and archives its on-disk state for tests/tests/released_state.rs.

usage: record_state.py BERTH ARCHIVE

BERTH_ASSETS names the release's guest kernel and initramfs. Needs QEMU, docker and GNU tar.
The archive holds no certificates or configuration: `berth up` generates them. Its only key is that
of the recorded secret.
"""

import http.client
import io
import json
import os
import shutil
import struct
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

PORT_BASE = 29000
LINE = b"written by the guest\n"
EXIT_CODE = 7
ARCHIVED_PATHS = ["identity.json", "scheduler-1", "hosts", "datastores", "backups", "cell.backup"]
SECRET_KEYS = "certificates/secret-keys"
SWITCH_KEY = "hosts/*/switch/switch.key"
# Pushed files are stored under their absolute paths.
FILES = Path("/tmp/berth-recorded")


def program() -> bytes:
    """Returns an x86-64 executable that appends LINE to stdout and to each argument, then exits."""
    base, headers, code_length = 0x400000, 64 + 56, 70
    code = b"".join(
        [
            b"\x48\x8d\x5c\x24\x08",  # lea rbx, [rsp + 8]: argv
            b"\xb8\x01\x00\x00\x00",  # mov eax, 1: stdout
            b"\x89\xc7",  # write: mov edi, eax
            b"\xbe" + struct.pack("<I", base + headers + code_length),  # mov esi, LINE
            b"\xba" + struct.pack("<I", len(LINE)),  # mov edx, length
            b"\x6a\x01\x58\x0f\x05",  # push 1; pop rax; syscall: write
            b"\x48\x83\xc3\x08",  # add rbx, 8
            b"\x48\x8b\x3b",  # mov rdi, [rbx]
            b"\x48\x85\xff",  # test rdi, rdi
            b"\x74\x13",  # jz exit
            b"\xbe\x41\x04\x00\x00",  # mov esi, O_WRONLY | O_CREAT | O_APPEND
            b"\xba\xa4\x01\x00\x00",  # mov edx, 0o644
            b"\xb8\x02\x00\x00\x00\x0f\x05",  # mov eax, 2; syscall: open
            b"\xeb\xd0",  # jmp write
            b"\xbf" + struct.pack("<I", EXIT_CODE),  # exit: mov edi, EXIT_CODE
            b"\xb8\x3c\x00\x00\x00\x0f\x05",  # mov eax, 60; syscall: exit
        ]
    )
    assert len(code) == code_length
    size = headers + code_length + len(LINE)
    header = b"\x7fELF\x02\x01\x01".ljust(16, b"\0")
    header += struct.pack("<HHIQQQI", 2, 0x3E, 1, base + headers, 64, 0, 0)
    header += struct.pack("<6H", 64, 56, 1, 0, 0, 0)
    segment = struct.pack("<II6Q", 1, 5, 0, base, base, size, size, 0x1000)
    return header + segment + code + LINE


def root_file_system() -> bytes:
    content = program()
    entry = tarfile.TarInfo("append")
    entry.size, entry.mode = len(content), 0o755
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        archive.addfile(entry, io.BytesIO(content))
    return out.getvalue()


def run(program: str, line: str, code: int = 0, stdin: bytes = b"") -> None:
    print(Path(program).name, line, flush=True)
    result = subprocess.run([program, *line.split()], input=stdin, check=False)
    if result.returncode != code:
        sys.exit(f"exit code {result.returncode}, expected {code}")


def snapshots(state: Path) -> list[Path]:
    return sorted((state / "scheduler-1").rglob("*.snapshot"))


def force_snapshot(state: Path) -> None:
    """Forces a Raft snapshot: writes 16 MiB of commands, in more entries than log compaction retains."""
    api = http.client.HTTPConnection("127.0.0.1", PORT_BASE + 1)
    media_type = {"Content-Type": "application/json"}

    def set_labels(labels: dict[str, str]) -> None:
        body = json.dumps({"labels": {"kept": "yes", **labels}})
        api.request("PATCH", "/v1/volumes/data", body, media_type)
        response = api.getresponse()
        text = response.read()
        assert response.status == 200, text

    for letter in "ab" * 6000:
        if snapshots(state):
            break
        set_labels({f"padding-{n}": letter * 2048 for n in range(3)})
    set_labels({})


def import_image() -> None:
    entrypoint = 'ENTRYPOINT ["/append"]'
    subprocess.run(
        ["docker", "import", "--change", entrypoint, "-", "append:1"],
        input=root_file_system(),
        check=True,
    )


def write_tenant(berth: str) -> None:
    """Creates a tenant in the second cluster, with an image, a volume and a stopped container."""
    run(berth, "endpoint create tenant --no-credential --cluster west --max-containers 44")
    os.environ["DOCKER_CUSTOM_HEADERS"] = "Berth-Endpoint=tenant"
    import_image()
    run("docker", "volume create -o Capacity=16MB theirs")
    run(
        "docker",
        "run --pull never --name theirs -m 64m -v theirs:/data append:1 /data/file",
        EXIT_CODE,
    )
    del os.environ["DOCKER_CUSTOM_HEADERS"]


def write_files(berth: str) -> None:
    """Creates a shared volume, and pushed files with a copy and a live mount."""
    for name in ("conf", "live"):
        (FILES / name).mkdir()
        (FILES / name / "pushed").write_text("first push\n")
    for name in ("shared", "berth-files"):
        run("docker", f"volume create -o Capacity=16MB -o Shared=true {name}")
    run(berth, f"files push {FILES}/conf {FILES}/live")
    run(
        "docker",
        f"run --pull never --name sharing -m 64m -v shared:/shared -v {FILES}/conf:/conf:ro"
        f" -v {FILES}/live:/live append:1 /shared/file /live/written",
        EXIT_CODE,
    )


def write_service(berth: str) -> None:
    """Creates a service without replicas, with a secret, a config, a volume and a previous spec."""
    run("docker", "swarm init")
    run("docker", "secret create password -", stdin=b"recorded secret\n")
    run("docker", "config create settings -", stdin=b"recorded config\n")
    run("docker", "volume create -o Capacity=16MB tables")
    run(
        "docker",
        "service create --detach --no-resolve-image --name db --replicas 0 --limit-memory 64m"
        " --restart-condition none -e VERSION=1 --secret password --config settings"
        " --mount src=tables,dst=/data append:1 /data/file",
    )
    run("docker", "service update --detach --no-resolve-image --env-add VERSION=2 db")
    run(berth, "get service db")


def write_file_disk(berth: str) -> None:
    """Writes to an empty directory, which gives it a file disk."""
    (FILES / "disk").mkdir()
    run(berth, f"files push {FILES}/disk")
    run("docker", f"run --rm --pull never -m 64m -v {FILES}/disk:/disk append:1 /disk/file", EXIT_CODE)


def write_state(berth: str, state: Path) -> None:
    # These changes end up in the Raft snapshot.
    run(berth, "endpoint set default --cluster default")
    import_image()
    write_tenant(berth)
    write_files(berth)
    write_file_disk(berth)
    write_service(berth)
    run("docker", "volume create -o Capacity=16MB --label kept=yes data")
    run("docker", "volume create -o Capacity=16MB history")
    run("docker", "network create --subnet 10.77.0.0/24 front")
    run(berth, "endpoint create in-snapshot --max-containers 11")
    run(berth, "rule create in-snapshot --select app=web at-most host 2")
    run(
        "docker",
        "run --pull never --name stopped -m 64m --network front -e COLOUR=green"
        " -v data:/data -v history:/history append:1 /written /data/file /history/file",
        EXIT_CODE,
    )
    run(berth, "volume snapshot history first-run")
    run(berth, "volume backup data --to backups")
    force_snapshot(state)

    # These changes end up in the Raft log and in the cell backup.
    run(berth, "endpoint create in-log --max-containers 22")
    run("docker", "start --attach stopped", EXIT_CODE)
    (FILES / "conf" / "pushed").write_text("second push\n")
    run(berth, f"files push {FILES}/conf")
    run(berth, f"backup {state}/cell.backup")

    # These changes end up only in the Raft log.
    run(berth, "endpoint create after-backup --max-containers 33")
    run("docker", "create --pull never --name created -m 64m append:1")


def pack(state: Path, archive: Path) -> None:
    options = "--sparse --sort=name --owner=0 --group=0 --numeric-owner --gzip"
    command = ["tar", *options.split(), f"--exclude={SWITCH_KEY}", "-C", str(state)]
    subprocess.run([*command, "-cf", str(archive), *ARCHIVED_PATHS, SECRET_KEYS], check=True)
    with tarfile.open(archive) as packed:
        for entry in packed:
            file = packed.extractfile(entry) if entry.isfile() else None
            content = file.read() if file else b""
            for word in (str(state), os.environ["BERTH_ASSETS"], "PRIVATE KEY"):
                assert word.encode() not in content, f"{entry.name} contains {word}"


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    berth, archive = (Path(argument).resolve() for argument in sys.argv[1:])
    with tempfile.TemporaryDirectory(prefix="berth-") as directory:
        state = Path(directory)
        os.environ["BERTH_API"] = f"http://127.0.0.1:{PORT_BASE + 1}"
        os.environ["DOCKER_HOST"] = f"tcp://127.0.0.1:{PORT_BASE + 11}"
        os.environ["DOCKER_CONFIG"] = str(state / "docker-config")
        FILES.mkdir()
        run(
            str(berth),
            f"up --detach --name record --state {state} --port-base {PORT_BASE}"
            " --hosts 2 --cluster default --cluster west --replicas 1 --isolation processes"
            " --accelerator tcg --spares 0 --host-cpus 2 --host-memory-mib 2048",
        )
        try:
            write_state(str(berth), state)
            before = snapshots(state)
        finally:
            shutil.rmtree(FILES)
            run(str(berth), f"down --state {state}")
        assert len(before) == 1 and snapshots(state) == before, "expected exactly one snapshot"
        assert list(state.glob(SWITCH_KEY)), "the switch's private key has moved"
        pack(state, archive)


if __name__ == "__main__":
    main()
