"""Makes the decisions of ``install.sh`` and ``deploy.sh`` that need a host's files or its running node.

``relay production`` copies this module to ``production/on_host.py``. It runs with the Python of the host's relay, which
may be another release, and so imports nothing from relay. A host with relay 1.1 can have Python 3.11, which must be
able to run this module to be told how to upgrade.

It reaches the node only through the admin port on loopback. The commands that read or change the voters take the
operator's API key from the variable ``OPERATOR_KEY``.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import yaml

PYTHON_MIN: Final = (3, 14)
ADMIN_PORT: Final = 9080
REQUEST_TIMEOUT_S: Final = 15
POLL_S: Final = 0.5
WAIT_S_MAX: Final = 600
"""How long a node may take to catch up, and a cluster to change its voters."""
PROBLEM_S_MAX: Final = 30
"""How long a starting node may be down, or have a problem that does not pass by itself."""
STARTUP_GRACE_S: Final = 12
"""A node that reaches no other still says for ten seconds that it is ready."""
PASSING_PROBLEMS: Final = "application,catching-up,import"

_CREDENTIAL_SETTINGS: Final = ("hash", "key", "password_scrypt", "public_key", "secret", "ticket", "previous_secret")
_REDIS_IDENTITY: Final = ("address", "seeds", "sentinels", "database", "prefix")

Tree = Any
"""A value from YAML or JSON."""


class Refusal(Exception):
    """Ends the command with a message for the operator."""


# --- installed files --------------------------------------------------------------------------------------------------


class Installation:
    """A project as it lies on a host, with its node's configuration in ``relay.yaml``. It may not exist yet.

    Attributes:
        record: The content of ``production/site.json``.
        major_version: The major version of relay that the files were written for.
    """

    def __init__(self, directory: str) -> None:
        self.directory = Path(directory)
        self.file = self.directory / "relay.yaml"
        self.settings: Tree = yaml.safe_load(self.file.read_bytes()) if self.file.exists() else {}
        self.cluster: Tree = self.settings.get("cluster") or {}
        record_file = self.directory / "production/site.json"
        self.record: Tree = json.loads(record_file.read_bytes()) if record_file.exists() else {}
        self.major_version: int = self.record.get("major_version", 1)  # Stored by relay 1.1: there is no version.

    def peers(self, *, voting: bool) -> set[int]:
        """Return the numbers of the voters, or of the nodes that are joining."""
        return {peer["node"] for peer in self.cluster.get("peers", ()) if peer.get("voter", True) == voting}

    def resolve(self, value: Tree) -> Tree:
        """Return the content of the file that ``value`` refers to, or else ``value`` itself."""
        if isinstance(value, dict) and "file" in value:
            file = self.directory / value["file"]
            return file.read_bytes().strip() if file.exists() else None
        return value

    def shared_state(self) -> dict[str, Tree]:
        """Return what a node cannot safely take back once it has run with it."""
        redis = self.settings.get("redis") or {}
        store = (
            (self.settings.get("store") or {}).get("kind", "sqlite"),
            self.settings.get("data"),
            bool(self.cluster),
            [self.resolve(redis.get(name)) for name in _REDIS_IDENTITY],
        )
        return {
            "relay's major version": self.major_version,
            "the store": store,
            "the voters": self.peers(voting=True),
            "the cluster's secret": self.resolve(self.cluster.get("secret")),
        }

    def credentials(self) -> dict[str, str]:
        """Return the names of the secrets, API keys and passwords that the configuration has, by their values."""
        found = dict(self._credentials_in(self.settings, ""))
        environment = {"file": "production/secrets/environment"}
        if self.resolve(environment):
            found[repr(self.resolve(environment))] = "the values in production/secrets/environment"
        return found

    def _credentials_in(self, value: Tree, setting: str) -> Iterator[tuple[str, str]]:
        if isinstance(value, dict) and value.keys() == {"file"}:
            yield repr(self.resolve(value)), value["file"]
        elif isinstance(value, dict):
            for name, item in value.items():
                yield from self._credentials_in(item, f"{setting}.{name}".lstrip("."))
        elif isinstance(value, list):
            for index, item in enumerate(value):
                label = item.get("name", index) if isinstance(item, dict) else index
                yield from self._credentials_in(item, f"{setting}[{label}]")
        elif setting.rpartition(".")[2] in _CREDENTIAL_SETTINGS:
            yield repr(value), setting


def find_hiding_files(installed: Path, shipped: Path) -> list[Path]:
    """Return the files that only ``installed`` has, and that Python would import instead of a shipped module."""
    candidates = set()
    for module in shipped.rglob("*.py"):
        name = module.relative_to(shipped).with_suffix("")
        # A package and an extension both come before a module of their name.
        candidates.add(name / "__init__.py")
        extensions = (installed / name.parent).glob("*.so")
        candidates.update(name.with_name(file.name) for file in extensions if file.name.partition(".")[0] == name.name)
        # A module comes before a directory without __init__.py.
        for package in name.parents[:-1]:
            if not (shipped / package / "__init__.py").exists():
                candidates.add(package.with_name(f"{package.name}.py"))
    deleted = [file for file in candidates if not (shipped / file).exists()]
    return sorted(installed / file for file in deleted if (installed / file).exists())


# --- the running node -------------------------------------------------------------------------------------------------


def request(path: str, body: Tree = None) -> tuple[int, str]:
    """Return the status and the text of the node's response. Raises ``ConnectionRefusedError`` if it does not run."""
    connection = http.client.HTTPConnection("127.0.0.1", ADMIN_PORT, timeout=REQUEST_TIMEOUT_S)
    try:
        if body is None:
            connection.request("GET", path)
        else:
            key = os.environ.get("OPERATOR_KEY", "").strip()
            headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
            connection.request("POST", path, json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except ConnectionRefusedError:
        raise
    except (OSError, http.client.HTTPException) as error:
        return http.HTTPStatus.SERVICE_UNAVAILABLE, json.dumps({"detail": f"the node does not answer: {error}"})
    finally:
        connection.close()


def operate(operation: str, **fields: int) -> Tree:
    """Run an operation of the HTTP API, and repeat it for as long as it fails temporarily."""
    deadline = time.monotonic() + WAIT_S_MAX
    while True:
        status, text = request(f"/api/v1/{operation}", fields)
        reply = json.loads(text)
        if status == http.HTTPStatus.OK:
            return reply
        if status in (http.HTTPStatus.UNAUTHORIZED, http.HTTPStatus.FORBIDDEN):
            raise Refusal(f"{operation} needs an API key with the role admin that the nodes know: {reply['detail']}")
        is_temporary = reply.get("temporary") or status == http.HTTPStatus.SERVICE_UNAVAILABLE
        if not is_temporary or time.monotonic() > deadline:
            raise Refusal(f"{operation} failed: {reply['detail']}")
        time.sleep(POLL_S)


def node_state() -> str:
    """Return ``stopped``, ``founding`` while the node's cluster has yet to form, ``unready`` or ``ready``."""
    try:
        status, _ = request("/readyz")
        _, metrics = request("/metrics")
    except ConnectionRefusedError:
        return "stopped"
    if re.search(r"^relay_cluster_begun(\{.*\})? 0", metrics, re.MULTILINE):
        return "founding"
    # During its start-up grace, a node is ready for ``/readyz`` although it has found no leader.
    lacks_leader = re.search(r'^relay_cluster_groups\{.*state="leaderless".*\} [1-9]', metrics, re.MULTILINE)
    return "ready" if status == http.HTTPStatus.OK and not lacks_leader else "unready"


def running_voters() -> set[int]:
    """Return the voters of the running node's cluster. The set is empty if they cannot be found out."""
    try:
        _, metrics = request("/metrics")
    except ConnectionRefusedError:
        return set()
    voters = re.findall(r'^relay_cluster_voters\{.*node="(\d+)".*\} 1', metrics, re.MULTILINE)
    return set(map(int, voters))


def _is_member(number: str) -> bool:
    """Return whether any Raft group has the node."""
    groups = operate("cluster.show")["groups"]
    return any(number in (*group.get("voters", ()), *group.get("learners", ())) for group in groups)


def _listed(numbers: set[int]) -> str:
    return ", ".join(map(str, sorted(numbers)))


# --- commands for install.sh ------------------------------------------------------------------------------------------


def check_python() -> None:
    """Refuse an environment into which pip cannot install the relay that the files are for."""
    if sys.version_info < PYTHON_MIN:
        found, needed = ("{}.{}".format(*each) for each in (sys.version_info, PYTHON_MIN))
        raise Refusal(
            f"the new relay needs Python {needed} or newer, but this host has {found} in /opt/relay. Its node was not "
            'changed. Follow "Changing the version of Python" in docs/deployment/upgrading.md on each host, and run '
            "the script again"
        )


def check_version(shipped: str) -> None:
    """Refuse files for another major version of relay than the host has, which could read them differently."""
    update = Installation(shipped)
    host_version = version("relay-messaging")
    if host_version.partition(".")[0] != str(update.major_version):
        raise Refusal(
            f"the files are for relay {update.major_version}.x, but this host has {host_version} in /opt/relay; "
            'install the same version on each host and on your own machine, as "Upgrading relay" in '
            "docs/deployment/production.md describes"
        )


def check_modules(installed: str, shipped: str) -> None:
    """Refuse files with which the node could run old code."""
    hiding = find_hiding_files(Path(installed), Path(shipped))
    if hiding:
        raise Refusal(
            "Python would import these files, which the project no longer has, instead of its new modules; delete "
            f"them on each host, and try again: {', '.join(map(str, hiding))}"
        )


def check_voters(shipped: str) -> None:
    """Refuse files with which the node would not start again."""
    update = Installation(shipped)
    listed = update.peers(voting=True)
    running = running_voters() if listed else set()
    # A node that the files list as joining may have been promoted already.
    if not running or listed <= running <= listed | update.peers(voting=False):
        return
    remedies = [
        f"run `relay raft member remove {number}` first, or list that node's host again"
        for number in sorted(running - listed - update.peers(voting=False))
    ]
    remedies += [f"node {number} is not a voter, so add its host with --join" for number in sorted(listed - running)]
    raise Refusal(
        f"the new files name the voters {_listed(listed)}, but the running cluster has {_listed(running)}; "
        + "; ".join(remedies)
    )


def prepare_to_join(shipped: str, *voters: str) -> None:
    """Rewrite the shipped configuration for a node that joins a cluster whose voters are now ``voters``."""
    update = Installation(shipped)
    addresses = {peer["node"]: peer["address"] for peer in update.cluster["peers"]}
    own_number = update.cluster["node"]
    _, _, port = addresses[own_number].rpartition(":")
    for number, host in update.record["site"]["cluster"]["lost"].items():
        escaped_host = host.replace(":", "\\:")
        addresses[int(number)] = f"tcp:{escaped_host}:{port}"

    unknown = set(map(int, voters)) - addresses.keys()
    if unknown:
        raise Refusal(f"the cluster has voters that the files lack: {_listed(unknown)}; list their hosts with --host")
    peers = [{"node": int(number), "address": addresses[int(number)]} for number in voters]
    peers.append({"node": own_number, "address": addresses[own_number], "voter": False})

    # Only this list is replaced, because YAML's versions would disagree about some values if all were written again.
    text = update.file.read_text("utf-8")
    section = _entry_of(_entry_of(yaml.compose(text), "cluster"), "peers")
    start = text.rindex("peers:", 0, section.start_mark.index)
    end = section.value[-1].end_mark.index
    update.file.write_text(f"{text[:start]}peers: {json.dumps(peers)}{text[end:]}", "utf-8")


def _entry_of(mapping: Any, name: str) -> Any:
    return next(value for key, value in mapping.value if key.value == name)


def print_lasting_changes(previous: str, current: str) -> None:
    """Print the changes that forbid going back to ``previous``, if there are any."""
    before = Installation(previous).shared_state()
    after = Installation(current).shared_state()
    print(" and ".join(name for name in before if before[name] != after[name]))


def print_withdrawn_credentials(previous: str, current: str) -> None:
    """Print the names of the credentials that ``previous`` has, and that ``current`` has replaced or removed."""
    remaining = Installation(current).credentials()
    print(", ".join(name for value, name in Installation(previous).credentials().items() if value not in remaining))


def wait_until_ready() -> None:
    """Wait until the node is ready, and in touch with the majority if it has a cluster."""
    started_at = progress_at = time.monotonic()
    while True:
        state = node_state()
        now = time.monotonic()
        try:
            status, text = request(f"/readyz?exclude={PASSING_PROBLEMS}")
            has_metrics = request("/metrics")[0] == http.HTTPStatus.OK
        except ConnectionRefusedError:
            status, text, has_metrics = 0, "it does not run", False

        # Without its metrics, only time tells a node that has rejoined from one in its start-up grace.
        if state == "ready" and (has_metrics or now - started_at > STARTUP_GRACE_S):
            return
        if status == http.HTTPStatus.OK:
            progress_at = now
        if now - progress_at > PROBLEM_S_MAX or now - started_at > WAIT_S_MAX:
            raise Refusal(f"the node is not ready: {text.strip()}")
        time.sleep(POLL_S)


# --- commands for deploy.sh -------------------------------------------------------------------------------------------


def print_state(installed: str, store: str = "") -> None:
    """Print the node's state. One that is about to grow into the ``store`` ``cluster`` counts as ``founding``."""
    state = node_state()
    is_growing = store == "cluster" and state != "stopped" and not Installation(installed).cluster
    print("founding" if is_growing else state)


def print_running_version(installed: str) -> None:
    """Print the major version of relay with which the running node was deployed, or nothing if none runs."""
    if node_state() != "stopped":
        print(Installation(installed).major_version)


def print_has_joined(installed: str, number: str) -> None:
    """Print ``yes`` if the host has the final files of node ``number``, which a voter gets once it has joined."""
    installation = Installation(installed)
    is_voter = installation.cluster.get("node") == int(number) and int(number) in installation.peers(voting=True)
    is_on_redis = not installation.cluster and "redis" in installation.settings
    print("yes" if is_voter or is_on_redis else "no")


def print_voters() -> None:
    """Print the numbers of the voters."""
    first_group = operate("cluster.show")["groups"][0]
    print(*first_group["voters"])


def check_lost(*numbers: str) -> None:
    """Refuse to replace a voter that still runs, because its host has probably been mistaken for another."""
    for node in operate("cluster.show")["nodes"]:
        if node["node"] in numbers and node.get("up") and node.get("member"):
            raise Refusal(
                f"node {node['node']} is to be replaced, but still runs; stop it with `systemctl disable --now relay`, "
                "or, if you named the wrong host, restore the directory production from version control"
            )


def admit(number: str) -> None:
    """Make a node a voter, once it has copied the data."""
    if not _is_member(number):
        operate("cluster.add", node=int(number))
    operate("cluster.promote", node=int(number))


def remove(*numbers: str) -> None:
    """Remove these nodes from the cluster, if it still has them."""
    for number in numbers:
        if _is_member(number):
            operate("cluster.remove", node=int(number))


COMMANDS: Final[dict[str, Callable[..., None]]] = {
    "check-python": check_python,
    "check-version": check_version,
    "check-modules": check_modules,
    "check-voters": check_voters,
    "prepare-to-join": prepare_to_join,
    "lasting-changes": print_lasting_changes,
    "withdrawn-credentials": print_withdrawn_credentials,
    "wait": wait_until_ready,
    "state": print_state,
    "running-version": print_running_version,
    "has-joined": print_has_joined,
    "voters": print_voters,
    "check-lost": check_lost,
    "admit": admit,
    "remove": remove,
}


def main(command: str, *arguments: str) -> None:
    """Run one of the ``COMMANDS``, and exit with a message if it fails."""
    try:
        COMMANDS[command](*arguments)
    except Refusal as refusal:
        sys.exit(str(refusal))
    except ConnectionRefusedError:
        sys.exit("the node has stopped; start it, and run the script again")


if __name__ == "__main__":
    main(*sys.argv[1:])
