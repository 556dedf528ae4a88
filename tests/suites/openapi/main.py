"""Generates a Python and a TypeScript client from the OpenAPI document of /v1, and tests them.

Steps, all by default:
  types       checks the clients and these scripts with mypy, tsc and eslint
  reads       calls every GET through the Python client, on a cell with simulated hosts
  python      runs the PostgreSQL story through the Python client, on a cell with real guests
  typescript  runs that story through the TypeScript client

`cargo xtask suites openapi` calls this script. To run it directly, first run `eval "$(cargo xtask env)"`.
"""

import argparse
import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import registry

HERE = Path(__file__).resolve().parent
STEPS = ["types", "reads", "python", "typescript"]
PACKAGES = ["openapi-python-client==0.29.1", "httpx==0.28.1", "attrs==26.1.0", "mypy==2.5.0"]


def run(*argv: str | Path, cwd: Path | None = None) -> None:
    if subprocess.run(argv, cwd=cwd).returncode:
        sys.exit(f"failed: {' '.join(map(str, argv))}")


def cached(name: str, versions: str, populate: Callable[[Path], None]) -> Path:
    """Returns a directory of tools, and fills it on first use. Several runs may share it."""
    digest = hashlib.sha256(versions.encode()).hexdigest()[:12]
    directory = Path(os.environ["BERTH_SUITES_CACHE"], f"openapi-{name}-{digest}")
    directory.parent.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / ".whole").exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            populate(directory)
            (directory / ".whole").touch()
    return directory


def generate_python(work: Path) -> Path:
    """Generates the package `berth_api`, and returns the interpreter that can import it."""
    def install(directory: Path) -> None:
        run("virtualenv", "--quiet", directory)
        run(directory / "bin/pip", "install", "--quiet", "--disable-pip-version-check", *PACKAGES)

    programs = cached("python", " ".join(PACKAGES), install) / "bin"
    (work / "generator.yml").write_text("post_hooks: []\n")  # The default hooks only format the code.
    run(programs / "openapi-python-client", "generate", "--path", "openapi.json", "--meta", "none", "--config",
        "generator.yml", "--output-path", "berth_api", "--fail-on-warning", cwd=work)
    return programs / "python"


def generate_typescript(work: Path) -> None:
    """Generates schema.ts, and compiles the story against it."""
    def install(directory: Path) -> None:
        for name in "package.json", "package-lock.json":
            shutil.copy(HERE / name, directory)
        run("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline", cwd=directory)

    (work / "node_modules").symlink_to(cached("node", (HERE / "package-lock.json").read_text(), install) / "node_modules")
    run("node_modules/.bin/openapi-typescript", "openapi.json", "--output", "schema.ts", cwd=work)
    run("node_modules/.bin/tsc", cwd=work)


@contextmanager
def cell(state: Path | None, port_base: int, options: str) -> Iterator[dict[str, Any]]:
    """Yields the cell.json of the cell in `state`, or else of a temporary cell."""
    with ExitStack() as stack:
        if state is None:
            state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="berth-")))
            berth = os.environ["BERTH_BIN"]
            stack.callback(run, berth, "down", "--state", state)
            run(berth, "up", "--detach", "--name", "openapi", "--state", state, "--port-base", str(port_base),
                "--hosts", "2", "--replicas", "1", *options.split())
        yield json.loads((state / "cell.json").read_text())


def url(description: dict[str, Any], listener: str) -> str:
    scheduler = next(it for it in description["processes"] if it["kind"] == "scheduler")
    return f"http://{scheduler['addresses'][listener]}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="*", metavar="STEP")
    parser.add_argument("--state", type=Path, metavar="DIR", help="state directory of a running cell for the story, "
                        "with two or more hosts and `--insecure-registry 10.83.0.0/16` [default: a temporary cell]")
    parser.add_argument("--simulated-state", type=Path, metavar="DIR", help="state directory of a new simulated cell "
                        "for `reads`, which leaves objects in it [default: a temporary cell]")
    parser.add_argument("--port-base", type=int, default=30300, help="of a temporary cell [default: 30300]")
    arguments = parser.parse_args()
    steps = set(arguments.steps or STEPS)
    if unknown := steps.difference(STEPS):
        parser.error(f"no step {unknown.pop()}; there are {', '.join(STEPS)}")
    images = Path(os.environ["BERTH_IMAGES"])
    with tempfile.TemporaryDirectory(prefix="openapi-") as scratch:
        work = Path(scratch)
        shutil.copytree(HERE, work, dirs_exist_ok=True, ignore=shutil.ignore_patterns("node_modules", "__pycache__"))
        (work / "openapi.json").write_bytes(subprocess.check_output([os.environ["BERTH_BIN"], "openapi"]))
        stories: dict[str, list[str | Path]] = {"typescript": ["node", "story.js"]}
        if steps != {"typescript"}:
            python = generate_python(work)
            stories["python"] = [python, "story.py"]
        if steps & {"types", "typescript"}:
            generate_typescript(work)
        if "types" in steps:
            run(python, "-m", "mypy", "--strict", "--cache-dir", os.devnull, ".", cwd=work)
            run("node_modules/.bin/eslint", "story.ts", cwd=work)
            print("== ok types", flush=True)
        if "reads" in steps:
            with cell(arguments.simulated_state, arguments.port_base, "--hypervisor simulated --isolation processes") as it:
                run(python, "reads.py", url(it, "api"), url(it, "docker"), images / "busybox.tar", cwd=work)
            print("== ok reads", flush=True)
        if selected := sorted(steps.intersection(stories)):
            with (cell(arguments.state, arguments.port_base, "--spares 1 --insecure-registry 10.83.0.0/16") as it,
                  registry.serve(images / "postgres.tar", it["hosts"][0], it["port_base"] + 99, work) as image):
                for name in selected:
                    run(*stories[name], url(it, "api"), image, str(it["port_base"] + 98), cwd=work)
                    print(f"== ok {name}", flush=True)


if __name__ == "__main__":
    main()
