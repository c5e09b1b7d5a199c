"""Upgrades a three-node cluster from an earlier version, one node at a time and under load.

Both versions need a common link version (see ``relay.interfaces.link_version``).

    python -m relay.test.campaigns.upgrade --revision COMMIT
        install that revision of this repository into a temporary virtual environment
    python -m relay.test.campaigns.upgrade --python /opt/old/.venv/bin/python
        use an existing installation

The clients and checks are those of the ``faults`` campaign, and each step is one of its rounds. While the versions are
mixed, each leads all Raft groups for a while and sends a snapshot of every group to the other. Histories, queues, keys
and a revocation from before the upgrade and from each step must be there at the end, after a crash of all nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import relay
from relay.cli.raft_run import call_raft
from relay.client.aio import connect
from relay.test.campaigns.faults.campaign import Campaign
from relay.test.campaigns.faults.canaries import Canaries
from relay.test.campaigns.faults.catalog import FAULTS, Fault
from relay.test.campaigns.faults.clients import CLIENT, patiently
from relay.test.campaigns.faults.command import add_load_options, run_and_report
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.raft_cluster import RaftCluster
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.session_faults import Token, revocation_problems
from relay.test.campaigns.faults.settings import BALLAST_CHANNELS
from relay.test.support.installing import UNCOMPILED_BUILD

BALLAST_BYTES: Final = 1 << 17
BALLAST_MESSAGES: Final = 32
"""Together enough for several snapshots of a group, after which its log no longer reaches back to a stopped node."""
AUDIT_S: Final = 4.0
"""Time for the upgraded nodes to start using their new features, and to compare the digests of their replicas."""


class Upgrade(Campaign):
    """A campaign whose rounds are the steps of a rolling upgrade from the installation of ``python``."""

    def __init__(self, options: argparse.Namespace, python: str) -> None:
        super().__init__(options, "cluster")
        options.nodes_python = python
        self._canaries = Canaries()
        self._revoked = Token()

    def create_deployment(self) -> RaftCluster:
        """Create a cluster of old nodes on loopback."""
        cluster = RaftCluster(self.options, namespaces=False)
        cluster.workloads = ("keys", "messages", "mqtt", "terms", "retained")
        return cluster

    def plan(self) -> list[Fault]:
        """Return the steps."""
        steps = {
            "all-old": self._all_old,
            "upgrade-1": partial(self._restart, 1, upgrade=True, snapshots=True),  # only old nodes can send them
            "new-leads": partial(self._lead, 1),
            "upgrade-2": partial(self._restart, 2, upgrade=True, snapshots=False),
            "snapshots-to-old": partial(self._restart, 3, upgrade=False, snapshots=True),  # only new nodes can
            "old-leads": partial(self._lead, 3),
            "upgrade-3": partial(self._restart, 3, upgrade=True, snapshots=False),
            "all-new": partial(self._lead, 2, hold_s=AUDIT_S),
            "kill-all": self._finish,
        }
        return [Fault(name, step) for name, step in steps.items()]

    async def _all_old(self, scene: Scene) -> None:
        await patiently(partial(self._revoked.revoke, scene.leader))
        await self._lead(scene.leader.node, scene)

    async def _lead(self, number: int, scene: Scene, hold_s: float = 1.0) -> None:
        node = scene.deployment.nodes[number]
        scene.strike(lambda: None)
        await scene.deployment.lead(node)
        await self._canaries.store(node)
        await scene.hold(hold_s=hold_s)
        await self._check(scene)

    async def _restart(self, number: int, scene: Scene, *, upgrade: bool, snapshots: bool) -> None:
        node = scene.deployment.nodes[number]
        other = scene.deployment.others(number)[0]
        scene.strike(partial(node.signal, signal.SIGTERM))
        await scene.hold()
        await scene.stopped(node)
        scene.check_sessions()
        await self._canaries.store(other)
        if snapshots:
            await _write_ballast(other)
        if upgrade:
            node.python = sys.executable
        node.start()
        await scene.deployment.healthy()
        await self._check(scene)
        received = await node.metric("relay_cluster_snapshots_total", 'what="received"')
        scene.injected += int(received)
        group_count = len(RaftCluster.groups)
        if snapshots and received < group_count:
            scene.problems.append(f"node {number} received {received:g} snapshots, for {group_count} groups")

    async def _finish(self, scene: Scene) -> None:
        await FAULTS["kill-all"].run(scene)
        await scene.verify(self._canaries, scene.deployment.nodes[1])
        await self._check(scene)

    async def _check(self, scene: Scene) -> None:
        nodes = list(scene.deployment.nodes.values())
        for node in nodes:
            scene.problems += await self._canaries.check(node)
        revoked = {"revoked before the upgrade": await self._revoked.accepted_by(nodes)}
        scene.problems += revocation_problems(set(scene.deployment.nodes), revoked, await Token().accepted_by(nodes))


async def _write_ballast(node: FaultNode) -> None:
    """Write so much to every group that its log is compacted."""
    async with await connect(node.url, options=CLIENT) as client:
        writes = [partial(client.publish, channel, bytes(BALLAST_BYTES)) for channel in BALLAST_CHANNELS]
        writes.append(partial(call_raft, client, "put", key="ballast", value="-" * BALLAST_BYTES))
        for _ in range(BALLAST_MESSAGES):
            await asyncio.gather(*map(patiently, writes))


def extract(revision: str, folder: Path) -> None:
    """Create ``folder`` with the files of a revision of this repository."""
    folder.mkdir()
    archive = subprocess.check_output(["git", "archive", revision], cwd=Path(relay.__file__).parents[1])
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)


def install(revision: str, folder: Path, extras: str = "") -> str:
    """Install a revision of this repository into ``folder``, and return its interpreter."""
    source = folder / "source"
    python = folder / "venv" / "bin" / "python"
    extract(revision, source)
    run = partial(subprocess.run, check=True)
    run([sys.executable, "-m", "venv", str(folder / "venv")])
    run(
        [str(python), "-m", "pip", "install", "--quiet", f"{source}{extras}"],
        stdout=sys.stderr,
        env=os.environ | UNCOMPILED_BUILD,
    )
    return str(python)


def add_version_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select the version to upgrade from."""
    old = parser.add_mutually_exclusive_group(required=True)
    old.add_argument("--revision", help="the Git revision to upgrade from")
    old.add_argument("--python", type=Path, help="the interpreter of an installation to upgrade from")


@contextlib.contextmanager
def old_installation(parser: argparse.ArgumentParser, options: argparse.Namespace, extras: str = "") -> Iterator[str]:
    """Yield the interpreter of the version to upgrade from. A revision is installed temporarily, with ``extras``."""
    if options.python and not options.python.with_name("twistd").is_file():
        parser.error(f"there is no twistd next to {options.python}; give the python of a virtual environment")
    with tempfile.TemporaryDirectory(prefix="relay-upgrade-") as folder:
        try:
            python = (
                str(options.python.absolute()) if options.python else install(options.revision, Path(folder), extras)
            )
        except subprocess.CalledProcessError as error:
            parser.error(f"cannot install {options.revision}: {error}")
        yield python


def main(arguments: list[str]) -> int:
    """Run the command and return its exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_version_options(parser)
    add_load_options(parser)
    parser.set_defaults(how=())  # It has steps of its own instead of the catalog's faults.
    parser.set_defaults(rate=600.0, workers=2)
    options = parser.parse_args(arguments)
    with old_installation(parser, options) as python:
        return run_and_report(Upgrade(options, python))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
