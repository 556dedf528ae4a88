#!/usr/bin/env python3
"""Runs public Docker API test suites against a running endpoint.

`cargo xtask suites` calls this script. To run it directly, pass the directory that `cargo xtask images` prints.
Each suite is downloaded into the cache with its usual package manager, and runs unchanged. <suite>.toml lists the
tests that do not apply, with reasons. All containers and networks of the endpoint are removed.
"""

import argparse
import fnmatch
import glob
import hashlib
import io
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
import xml.etree.ElementTree as xml
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import clients
import python_clients

HERE = Path(__file__).resolve().parent
MIN_PASS_PERCENT = 98
CLIENTS = {"clients", *python_clients.PACKAGES}  # these suites need no registry, and every check must pass
DOCKER_PY = "7.0.0"  # the newest release whose sdist includes the tests
BOLLARD = "~0.19.1"  # uses Docker API 1.49
LIBPOD = "bookworm"  # the Debian release whose libpod source includes test/apiv2
PYTHON = ["requests==2.31.0", "urllib3==1.26.18", "websocket-client==1.3.3", "packaging==21.3", "paramiko==2.11.0",
          "pytest==7.4.2", "pytest-timeout==2.1.0", "python-dateutil", "PyYAML", "setuptools<80"]


def report_progress(text):
    print(f"== {text}", file=sys.stderr, flush=True)


def run(*argv, **options):
    return subprocess.run([str(word) for word in argv], check=True, **options)


def cached_directory(directory, populate):
    """Fills a cache directory unless it is complete. Works in place, because a virtualenv cannot be renamed."""
    if not (directory / ".whole").exists():
        report_progress(f"fetching {directory.name} (into the cache, not installed)")
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        populate(directory)
        (directory / ".whole").touch()
    return directory


# Fetching

def python(cache, name="python", packages=PYTHON):
    def populate(directory):
        run("virtualenv", "--quiet", directory, stdout=sys.stderr)
        run(directory / "bin/pip", "install", "--quiet", "--disable-pip-version-check", *packages, stdout=sys.stderr)
    return cached_directory(cache / name, populate) / "bin/python"


def fetch_python_client(suite: str, cache: Path) -> Path:
    packages = python_clients.PACKAGES[suite]
    return python(cache, "-".join([suite, *(package.split("==")[1] for package in packages)]), packages).parent


def fetch_docker_py(cache):
    def populate(directory):
        run(python(cache), "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "docker",
            f"docker=={DOCKER_PY}", "-d", directory, stdout=sys.stderr)
        unpack(glob.glob(f"{directory}/*.tar.gz")[0], directory)
    return cached_directory(cache / f"docker-py-{DOCKER_PY}", populate) / f"docker-{DOCKER_PY}"


def fetch_bollard(cache):
    def populate(directory):
        (directory / "src").mkdir()
        (directory / "src/lib.rs").touch()
        (directory / "Cargo.toml").write_text(
            '[package]\nname = "fetch"\nversion = "0.0.0"\nedition = "2021"\n'
            f'[dependencies]\nbollard = "{BOLLARD}"\n[workspace]\n')
        metadata = run("cargo", "metadata", "--format-version", "1", cwd=directory, stdout=subprocess.PIPE).stdout
        crate = next(package for package in json.loads(metadata)["packages"] if package["name"] == "bollard")
        source = Path(crate["manifest_path"]).parent
        if not (source / "tests").is_dir():
            sys.exit(f"{source} has no tests: this version of the crate was published without them")
        shutil.copytree(source, directory / "bollard")
        manifest = directory / "bollard/Cargo.toml"
        if "\n[workspace]" not in manifest.read_text():
            manifest.write_text(manifest.read_text() + "\n[workspace]\n")
        run("cargo", "fetch", "--quiet", cwd=directory / "bollard")
    return cached_directory(cache / "bollard", populate) / "bollard"


def fetch_podman(cache):
    def populate(directory):
        apt = directory / "apt"
        (apt / "lists/partial").mkdir(parents=True)
        (apt / "archives/partial").mkdir(parents=True)
        (apt / "sources.sources").write_text(
            f"Types: deb-src\nURIs: http://deb.debian.org/debian\nSuites: {LIBPOD}\nComponents: main\n"
            "Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg\n")
        options = [f"Dir::Etc::sourcelist={apt}/sources.sources", "Dir::Etc::sourceparts=/dev/null",
                   f"Dir::State::lists={apt}/lists", f"Dir::Cache={apt}", "APT::Sandbox::User=root"]
        argv = ["apt-get", "-q"] + [word for option in options for word in ("-o", option)]
        run(*argv, "update", stdout=sys.stderr)
        run(*argv, "source", "--download-only", "--tar-only", "libpod", cwd=directory, stdout=sys.stderr)
        unpack(glob.glob(f"{directory}/libpod*.orig.tar.*")[0], directory, "/test/apiv2/")
        os.rename(glob.glob(f"{directory}/libpod*/test/apiv2")[0], directory / "apiv2")
        # The tests hard-code podman's port and start with a pull. Redirect them to the endpoint, and ignore a failed pull.
        case = directory / "apiv2/python/rest_api/fixtures/api_testcase.py"
        text = case.read_text().replace('"http://localhost:8080"', '__import__("os").environ["ENDPOINT"]')
        text = text.replace('"/v3.0.0/"', '"/v1.41/"')
        case.write_text(text.replace("r.status_code != 200", "False"))
        shutil.rmtree(apt)
    return cached_directory(cache / f"libpod-{LIBPOD}", populate) / "apiv2"


def unpack(archive, directory, part=""):
    with tarfile.open(archive) as tar:
        tar.extractall(directory, [member for member in tar if part in member.name])


# Images: variants of busybox under the names that the suites expect, each with a distinct ID

HELLO = {"hello": "#!/bin/sh\necho\necho 'Hello from Docker!'\n"}
ALPINE = {"etc/passwd": "root:x:0:0:root:/root:/bin/sh\npostgres:x:70:70::/var/lib/postgresql:/bin/sh\n",
          "var/opt/.keep": ""}
UHTTPD = {"usr/sbin/run_uhttpd": '#!/bin/sh\nexec httpd "$@"\n', "www/index.html": "hello\n",
          "etc/config/uhttpd": "\nconfig uhttpd main\n"}
IMAGES = [
    (["busybox:latest", "quay.io/libpod/busybox:latest"], {}, {}),
    (["alpine:latest", "quay.io/libpod/alpine:latest"], {}, {"Labels": {"for": "suites"}}),
    (["alpine:3.10"], ALPINE, {}),
    (["quay.io/libpod/alpine_labels:latest"], {}, {"Labels": {"for": "podman"}}),
    (["quay.io/libpod/testimage:20200929"], {}, {"WorkingDir": "/data"}),
    (["hello-world:latest", "hello-world:linux"], HELLO, {"Cmd": ["/hello"]}),
    (["fussybeaver/uhttpd:latest"], UHTTPD, {}),
]


def write_image(base, out, tags, files, changes):
    """Copies the `docker save` archive `base` to `out`, with `files` as an extra layer and `changes` in its config."""
    with tarfile.open(base) as tar:
        content = {member.name: tar.extractfile(member).read() for member in tar if member.isfile()}
    manifest = json.loads(content.pop("manifest.json"))[0]
    config = json.loads(content.pop(manifest["Config"]))
    config["config"].update(changes)
    if files:
        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as tar:
            for name, text in files.items():
                for parent in list(Path(name).parents)[-2::-1]:
                    directory = tarfile.TarInfo(str(parent))
                    directory.type, directory.mode = tarfile.DIRTYPE, 0o755
                    tar.addfile(directory)
                add(tar, name, text.encode())
        digest = hashlib.sha256(layer.getvalue()).hexdigest()
        content[f"{digest}.tar"] = layer.getvalue()
        manifest["Layers"].append(f"{digest}.tar")
        config["rootfs"]["diff_ids"].append(f"sha256:{digest}")
        config["history"].append({"created": config["created"], "created_by": "tests/suites"})
    encoded = json.dumps(config).encode()
    manifest["Config"] = hashlib.sha256(encoded).hexdigest() + ".json"
    content[manifest["Config"]] = encoded
    content["manifest.json"] = json.dumps([manifest | {"RepoTags": tags}]).encode()
    with tarfile.open(out, "w") as tar:
        for name, data in content.items():
            add(tar, name, data)


def add(tar, name, data):
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = len(data), 0o755
    tar.addfile(entry, io.BytesIO(data))


def load_images(arguments, environment):
    if not (arguments.images / "busybox.tar").is_file():
        sys.exit(f"no busybox.tar in {arguments.images}: give --images \"$(cargo xtask images)\"")
    for number, (tags, files, changes) in enumerate(IMAGES):
        archive = arguments.cache / f"image-{number}.tar"
        write_image(arguments.images / "busybox.tar", archive, tags, files, changes)
        run("docker", "load", "-q", "-i", archive, env=environment, stdout=sys.stderr)
    # The default builder image.
    run("docker", "load", "-q", "-i", arguments.images / "dockerd.tar", env=environment, stdout=sys.stderr)
    run("docker", "tag", "dockerd", "docker:29-dind", env=environment)


def push_images(registry, environment):
    """Pushes the images under the names that the suites use, and under the names that a Docker Hub mirror uses."""
    for tag in [tag for tags, _, _ in IMAGES for tag in tags if not tag.startswith("quay.io/")]:
        for name in {f"{registry}/{tag}", f"{registry}/{tag}" if "/" in tag else f"{registry}/library/{tag}"}:
            run("docker", "tag", tag, name, env=environment)
            run("docker", "push", "-q", name, env=environment, stdout=sys.stderr)
            run("docker", "rmi", name, env=environment, stdout=subprocess.DEVNULL)


def cell():
    """Returns the cell.json of `berth up`, or a cell without hosts if the file does not exist."""
    state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    file = Path(state, "berth/cell.json")
    return json.loads(file.read_text()) if file.is_file() else {"hosts": []}


def start_registry(address, cache):
    """Starts docker-registry in the network namespace of the host with `address`, unless a registry is listening there."""
    found = os.environ.get("DOCKER_REGISTRY") or shutil.which("docker-registry")
    found = found or next(iter(glob.glob(f"{cache.parent}/packages/docker-registry/*/usr/bin/docker-registry")), None)
    if not found:
        report_progress("docker-registry is not installed; assuming that a registry is already running")
        return None
    config = cache / "registry.yml"
    config.write_text(f"version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {cache}/registry\n"
                      f"  delete:\n    enabled: true\nhttp:\n  addr: {address}\n")
    ip = address.rsplit(":", 1)[0]
    names = [host["namespace"] for host in cell()["hosts"] if host["address"] == ip and host["namespace"]]
    netns_exec = ["ip", "netns", "exec", names[0]] if names else []
    log = open(cache / "registry.log", "w+")
    process = subprocess.Popen([*netns_exec, found, "serve", config], stdout=log, stderr=log)
    for _ in range(100):
        text = Path(log.name).read_text()
        if "listening on" in text or process.poll() is not None:
            break
        time.sleep(0.1)
    if process.poll() is not None and "address already in use" not in text:
        sys.exit(f"the registry did not start:\n{text}")
    return process


# Suites: each yields (test name, whether it passed or None if skipped, message)

def docker_py(arguments, environment, skip):
    source = fetch_docker_py(arguments.cache)
    environment = environment | {"DOCKER_TEST_API_VERSION": "1.43"}
    yield from pytest(arguments, environment, skip, source, "tests/integration")


def pytest(arguments, environment, skip, source, folder):
    def name(node):
        return node.removeprefix(folder + "/").replace(".py::", ".").replace("::", ".").replace("/", ".")
    argv = [python(arguments.cache), "-m", "pytest", "-p", "no:cacheprovider", "--rootdir", source]
    listed = subprocess.run([*argv, "--collect-only", "-q", folder], cwd=source, env=environment, text=True,
                            stdout=subprocess.PIPE).stdout
    nodes = [line for line in listed.splitlines() if "::" in line and " " not in line]
    selected = [node for node in nodes if arguments.only in name(node) and not skip(name(node))]
    for node in nodes:
        if arguments.only in name(node) and skip(name(node)):
            yield name(node), None, ""
    if not selected:
        return
    # Tests that delete images run last, because other tests need the images.
    selected.sort(key=lambda node: bool(re.search("prune|ImageTestCase::test_delete", node)))
    report = arguments.cache / "report.xml"
    report.unlink(missing_ok=True)
    subprocess.run([*argv, "--timeout", "120", "--tb", "short", "--junitxml", report, *selected], cwd=source,
                   env=environment, stdout=sys.stderr)
    package = folder.replace("/", ".") + "."
    outcomes = {}
    # A test that fails in both its body and its teardown appears twice in the report.
    for case in xml.parse(report).iter("testcase"):
        full = f"{case.get('classname')}.{case.get('name')}".removeprefix(package)
        for child in case:
            if child.tag in ("failure", "error"):
                outcomes[full] = (False, outcomes.get(full, (False, ""))[1] + (child.text or ""))
            elif child.tag == "skipped":
                outcomes[full] = (None, child.get("message"))
        outcomes.setdefault(full, (True, ""))
    yield from ((full, *outcome) for full, outcome in outcomes.items())


def bollard(arguments, environment, skip):
    source = fetch_bollard(arguments.cache)
    environment = environment | {"CARGO_TARGET_DIR": str(arguments.cache / "bollard/target")}
    if arguments.registry:
        environment |= {"REGISTRY_HTTP_ADDR": arguments.registry, "REGISTRY_PASSWORD": "none"}
    else:
        environment |= {"DISABLE_REGISTRY": "1"}
    output = stream_output(["cargo", "test", "--features", "test_http", "--tests", "--no-fail-fast", "--",
                     "--test-threads", "1", arguments.only], source, environment)
    file = ""
    for line in output:
        if found := re.search(r"Running (?:tests/|unittests )?(\S+?)(?:\.rs)? \(", line):
            file = found[1]
        elif found := re.match(r"test (\S+) \.\.\. (?:.*)(ok|FAILED|ignored)", line):
            yield f"{file}.{found[1]}", {"ok": True, "FAILED": False}.get(found[2]), ""
        elif "process didn't exit successfully" in line and "(signal:" in line:
            yield f"{file}.crash", False, line
    if not file:
        yield "build", False, "cargo built no tests, see above"


def podman(arguments, environment, skip):
    source = fetch_podman(arguments.cache)
    host, port = re.fullmatch(r"tcp://(.+):(\d+)", arguments.host).groups()
    if host not in ("127.0.0.1", "localhost"):
        sys.exit("podman's tests connect only to localhost: give --host tcp://127.0.0.1:PORT")
    # Some tests would hang on a response stream that only podman ends.
    Path(environment["DOCKER_CONFIG"], ".curlrc").write_text("max-time = 60\n")
    shim = str(HERE / "podman.sh")
    environment = environment | {"CURL_HOME": environment["DOCKER_CONFIG"], "PODMAN_SERVICE_PORT": port,
                                 "PODMAN": shim, "ENDPOINT": f"http://{host}:{port}", "TMPDIR": environment["SCRATCH"]}
    for file in sorted(source.glob("*.at")):
        if arguments.only not in file.stem:
            continue
        if skip(f"[{file.stem}]"):
            yield f"[{file.stem}]", None, ""
        else:
            for line in stream_output(["timeout", "900", "bash", source / "test-apiv2", file.stem], source, environment):
                if found := re.match(r"(not )?ok \d+ (.*)", line):
                    # Mask IDs in test names, because they differ between runs.
                    name = re.sub(r"[0-9a-f]{12,64}", "ID", found[2])
                    yield name, None if "# skip" in name else not found[1], ""
                elif line == "exit status 124":
                    yield f"[{file.stem}] timeout", False, "the remaining tests of the file did not run"
    yield from pytest(arguments, environment, skip, source / "python", "rest_api")


def stream_output(argv, directory, environment):
    """Runs a program, and yields its output lines while echoing them to stderr. The last line has its exit status."""
    process = subprocess.Popen([str(word) for word in argv], cwd=directory, env=environment, text=True,
                               errors="replace", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                               stderr=subprocess.STDOUT)
    for line in process.stdout:
        sys.stderr.write(line)
        yield line.rstrip("\n")
    yield f"exit status {process.wait()}"


PRELUDE = "eventually() { for _ in $(seq 120); do \"$@\" && return; sleep 0.5; done; return 1; }; "


def parse_commands(text):
    """Parses commands.txt into [(group, [(command, code, [(mark, pattern)])])]."""
    groups = []
    for number, line in enumerate(text.splitlines(), 1):
        mark, _, rest = line.partition(" ")
        if mark == "==":
            groups.append((rest, []))
        elif mark == "$":
            groups[-1][1].append([rest, "0", []])
        elif mark == "=":
            groups[-1][1][-1][1] = rest
        elif mark in ("~", "!"):
            groups[-1][1][-1][2].append((mark, re.compile(rest, re.MULTILINE | re.IGNORECASE)))
        elif line and mark != "#":
            sys.exit(f"commands.txt:{number}: a line must begin with ==, $, =, ~, ! or #")
    return groups


def commands(arguments, environment, skip):
    for number, (group, checks) in enumerate(parse_commands((HERE / "commands.txt").read_text())):
        if arguments.only not in group:
            continue
        prefix = f"s{os.getpid()}g{number}"
        group_environment = environment | {"N": prefix, "REGISTRY": arguments.registry or ""}
        with tempfile.TemporaryDirectory(dir=environment["SCRATCH"]) as directory:
            for command, code, patterns in checks:
                name = f"{group}: {command}"
                if skip(name) or "$REGISTRY" in command and not arguments.registry:
                    yield name, None, "there is no registry"
                    continue
                outcome, output = shell(PRELUDE + command, directory, group_environment)
                unmet = [f"{mark} {pattern.pattern}" for mark, pattern in patterns
                         if bool(pattern.search(output)) != (mark == "~")]
                if str(outcome) not in code.split("|"):
                    unmet.insert(0, f"= {code}")
                message = f"expected {unmet}, got {outcome}:\n{output[-2000:]}" if unmet else ""
                report_progress(f"{'FAILED' if unmet else 'ok'} {name}" + (f"\n{message}" if unmet else ""))
                yield name, not unmet, message
            shell(f"docker ps -aqf name={prefix} | xargs -r docker rm -fv", directory, group_environment)


def shell(command, directory, environment):
    """Runs a bash command, and returns its exit code and output. Kills the process group after a timeout."""
    process = subprocess.Popen(["bash", "-c", command], cwd=directory, env=environment, text=True, errors="replace",
                               stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                               start_new_session=True)
    try:
        output, _ = process.communicate(timeout=180)
        return process.returncode, output
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        return "a timeout after 180 s", process.communicate()[0]


def current_clients(arguments: argparse.Namespace, environment: dict[str, str],
                    skip: Callable[[str], str]) -> Iterator[tuple[str, bool, str]]:
    return clients.run(arguments, environment, shell)


def python_client(suite: str, arguments: argparse.Namespace, environment: dict[str, str],
                  skip: Callable[[str], str]) -> Iterator[tuple[str, bool, str]]:
    return python_clients.run(suite, fetch_python_client(suite, arguments.cache), arguments, environment, shell)


SUITES = {"commands": commands, "docker-py": docker_py, "bollard": bollard, "podman": podman,
          "clients": current_clients} | {suite: partial(python_client, suite) for suite in python_clients.PACKAGES}
FETCH = {"commands": python, "docker-py": fetch_docker_py, "bollard": fetch_bollard,
         "podman": lambda cache: (python(cache), fetch_podman(cache)),
         "clients": lambda cache: clients.fetch(cache) or sys.exit(clients.MISSING)}
FETCH |= {suite: partial(fetch_python_client, suite) for suite in python_clients.PACKAGES}


# Skip reasons and results

class Reasons:
    """The skip list of a suite: `"pattern" = "reason"`. The first match applies; an empty reason runs the test."""

    def __init__(self, suite):
        file = HERE / f"{suite}.toml"
        table = tomllib.loads(file.read_text()) if file.is_file() else {}
        # Brackets in a pattern are literal, not a character class.
        self.rules = [(re.compile(fnmatch.translate(pattern.replace("[", "[[]"))), reason)
                      for pattern, reason in table.items()]

    def __call__(self, name):
        return next((reason for pattern, reason in self.rules if pattern.match(name)), "")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suites", nargs="*", metavar="NAME", help=f"{', '.join(SUITES)}; all if none is given")
    parser.add_argument("--host", default=os.environ.get("DOCKER_HOST"), help="the endpoint [default: DOCKER_HOST]")
    parser.add_argument("--registry", metavar="HOST:PORT", help="registry address for the endpoint; a registry is "
                        "started there if needed [default: port 5000 of the first host of `berth up`]")
    parser.add_argument("--only", default="", metavar="PART", help="run only tests whose names contain PART")
    parser.add_argument("--engine", type=Path, metavar="FILE", help="results.tsv of a run against Docker Engine: tests "
                        "that failed there are not applicable")
    parser.add_argument("--images", type=Path, default=os.environ.get("BERTH_IMAGES", "."), metavar="DIR",
                        help="directory with busybox.tar, as printed by `cargo xtask images` [default: BERTH_IMAGES]")
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache/berth/suites")
    parser.add_argument("--clients", type=Path, metavar="DIR", help="docker, docker-compose and docker-buildx for the "
                        "suite `clients` [default: pinned versions, fetched with micromamba]")
    parser.add_argument("--record", action="store_true", help="the suite `clients` rewrites tests/fixtures/clients")
    parser.add_argument("--fetch", action="store_true", help="fetch the suites and exit")
    arguments = parser.parse_args()
    names = arguments.suites or list(SUITES)
    if unknown := [name for name in names if name not in SUITES]:
        parser.error(f"no suite {unknown[0]}; there are {', '.join(SUITES)}")
    arguments.cache = arguments.cache.resolve()
    arguments.cache.mkdir(parents=True, exist_ok=True)
    if arguments.fetch:
        for name in names:
            FETCH[name](arguments.cache)
        return 0
    if not arguments.host:
        parser.error("no endpoint: give --host or set DOCKER_HOST")
    hosts = cell()["hosts"]
    if CLIENTS.issuperset(names):
        arguments.registry = None
    elif not arguments.registry and hosts:
        arguments.registry = f"{hosts[0]['address']}:5000"
    registry = start_registry(arguments.registry, arguments.cache) if arguments.registry else None
    try:
        with tempfile.TemporaryDirectory(prefix="suites-") as scratch:
            return run_suites(names, arguments, scratch)
    finally:
        if registry and registry.poll() is None:
            registry.terminate()
            registry.wait()


def run_suites(names, arguments, scratch):
    home = Path(scratch, "home")
    home.mkdir()
    # Without this file docker-py keeps contexts in its own directory, where the next run finds them.
    (home / "config.json").write_text("{}\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DOCKER_")}
    environment |= {"DOCKER_HOST": arguments.host, "DOCKER_CONFIG": str(home), "SCRATCH": scratch}
    engine = set()
    if arguments.engine:
        lines = [line.split("\t") for line in arguments.engine.read_text().splitlines()]
        engine = {(suite, name) for suite, name, outcome, _ in lines if outcome == "failed"}
    rows, table = [], ["| suite | passed | failed | not applicable | pass rate |", "|---|---|---|---|---|"]
    below_minimum = False
    for suite in names:
        # Start clean: some suites count existing objects, and others leave objects behind.
        shell("docker ps -aq | xargs -r docker rm -fv; docker network prune -f", scratch, environment)
        if not CLIENTS.issuperset(names):
            load_images(arguments, environment)
        if arguments.registry and suite == names[0]:
            try:
                push_images(arguments.registry, environment)
            except subprocess.CalledProcessError as error:
                report_progress(f"{error}\nwas the cell started with --insecure-registry {arguments.registry}? "
                                "Continuing without it")
                arguments.registry = None
        reasons = Reasons(suite)
        counts = {"passed": 0, "failed": 0, "not applicable": 0}
        for name, passed, message in SUITES[suite](arguments, environment, reasons):
            reason = reasons(name) or ("Docker Engine fails it too" if (suite, name) in engine and not passed else "")
            outcome = "not applicable" if reason or passed is None else "passed" if passed else "failed"
            counts[outcome] += 1
            note = (reason or message or "skipped by the suite") if outcome != "passed" else ""
            rows.append((suite, name, outcome, " ".join(note.split())[-500:]))
        share = 100 * counts["passed"] / max(1, counts["passed"] + counts["failed"])
        below_minimum = below_minimum or share < (100 if suite in CLIENTS else MIN_PASS_PERCENT)
        table.append(f"| {suite} | {' | '.join(map(str, counts.values()))} | {share:.1f} % |")
    results = arguments.cache / "results.tsv"
    results.write_text("".join("\t".join(row).replace("\n", " ") + "\n" for row in rows))
    (arguments.cache / "results.md").write_text("\n".join(table) + "\n")
    for suite in names:
        for outcome in ("not applicable", "failed"):
            group = [row for row in rows if row[0] == suite and row[2] == outcome]
            print(f"\n{suite}: {len(group)} {outcome}")
            for _, name, _, note in group:
                print(f"  {name}" + (f": {note}" if outcome == "not applicable" else ""))
    print("\n" + "\n".join(table) + f"\n\nresults of each test: {results}")
    return int(below_minimum)


if __name__ == "__main__":
    sys.exit(main())
