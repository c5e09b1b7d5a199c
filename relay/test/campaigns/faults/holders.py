"""Checks the fencing tokens of ``client.lock`` and ``@singleton``, which a plugin uses in every node."""

from __future__ import annotations

import subprocess
import sys
import time
from functools import partial
from typing import Any, Final

import msgspec

from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.holder_ledger import LOCK, TASK, FencedResource, Write
from relay.test.campaigns.faults.workload import SHOWN_MAX, Workload

PLUGIN_MODULE: Final = "relay.test.campaigns.faults.holder_plugin"
HOLDER_PLUGIN: Final = f"{PLUGIN_MODULE}:HolderPlugin"
QUIET_S: Final = 0.5
"""A former holder has stopped if it has not written for this long."""


def has_plugin(python: str, module: str = PLUGIN_MODULE) -> bool:
    """Return whether the installation of the interpreter ``python`` has the plugin in ``module``."""
    if python == sys.executable:
        return True
    return subprocess.run([python, "-IBc", f"import {module}"], capture_output=True, check=False).returncode == 0


class Holders(Workload):
    """Passes the writes that the nodes append to a file on to one resource for the lock, and one for the task."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self.resources = {LOCK: FencedResource(), TASK: FencedResource()}
        self._path = deployment.folder / "writes"
        self._bytes_read = 0

    async def prepare(self) -> dict[str, Any]:
        self._path.touch()
        settings = {"directory": str(self._path.parent), "node": {"env": "FAULT_NODE"}}
        return {"handlers": {"plugins": [HOLDER_PLUGIN]}, "plugin_settings": {"holder": settings}}

    async def end(self) -> list[str]:
        problems = await self.settle()
        for subject, resource in self.resources.items():
            problems += resource.take_problems()[:SHOWN_MAX]
            self.counts[f"{subject}_holders"] = len(resource.first_writes)
            self.counts[f"{subject}_writes_rejected"] = resource.rejected
        return problems

    async def settle(self) -> list[str]:
        """Wait until one node has both the lock and the task, and no former holder writes. Return what is amiss."""
        return await self.converge(partial(self._find_unsettled, time.monotonic()))

    def read(self) -> None:
        """Pass on the new writes."""
        with self._path.open("rb") as file:
            file.seek(self._bytes_read)
            *lines, _unfinished = file.read().split(b"\n")
        for line in lines:
            self._bytes_read += len(line) + 1
            write = msgspec.json.decode(line, type=Write)
            self.resources[write.subject].write(write)

    async def _find_unsettled(self, since_s: float) -> list[str]:
        self.read()
        for subject, resource in self.resources.items():
            if resource.latest is None or resource.latest.at_s < since_s:
                return [f"nobody has the {subject}"]
            if resource.latest.at_s < resource.last_rejected_s + QUIET_S:
                return [f"a former holder of the {subject} goes on writing"]
        if self.resources[LOCK].latest.node != self.resources[TASK].latest.node:
            return ["the node that runs the task does not get the lock"]
        return []
