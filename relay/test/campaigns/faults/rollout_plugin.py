"""The plugin that the fault campaign deploys again and again. It does its jobs and its singleton's steps in threads."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Final

import msgspec
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from zope.interface import implementer

from relay.app import PluginSettings, singleton
from relay.interfaces import IRelayPlugin

PLUGIN_QUEUE: Final = "rollout.plugin"
LONG_PLUGIN_QUEUE: Final = "outlasting.plugin"
MAY_FINISH_FILE: Final = "long-jobs-may-finish"
STEP: Final = "step"
JOB_S: Final = 3.0
STEP_S: Final = 0.8
PAUSE_S: Final = 0.9
"""It is longer than a step, so the task never overlaps itself, even after it has swallowed a cancellation."""


class Record(msgspec.Struct):
    """The beginning or end of a job or step. ``kind`` is ``STEP`` or a queue, and ``node`` is 0 for a client."""

    kind: str
    name: str
    node: int
    at_s: float
    is_end: bool


class Settings(msgspec.Struct):
    """``directory`` has the records, and ``node`` is this node's number."""

    directory: str
    node: int


def record(directory: str, kind: str, name: str, node: int, *, is_end: bool) -> None:
    """Append a record to the file that all processes share."""
    with open(os.path.join(directory, "rollout"), "ab") as file:
        file.write(msgspec.json.encode(Record(kind, name, node, time.monotonic(), is_end)) + b"\n")


def long_job_marker(directory: Path, node: int) -> Path:
    """Return the file that a node creates when it begins a long job."""
    return directory / f"long-job-{node}"


@implementer(IRelayPlugin)
class RolloutPlugin:
    """The singleton works only while the file ``rolling`` exists."""

    name = "rollout"
    settings = PluginSettings(Settings)

    async def start(self, node) -> None:
        self._client = await node.connect()
        await self._client.consume(PLUGIN_QUEUE, self._run_job, credits=6)
        await self._client.consume(LONG_PLUGIN_QUEUE, self._run_long_job, credits=1)

    async def _run_long_job(self, job) -> None:
        from twisted.internet import reactor

        directory = Path(self.settings.directory)
        long_job_marker(directory, self.settings.node).touch()
        while not (directory / MAY_FINISH_FILE).exists():
            await deferLater(reactor, PAUSE_S)

    async def _run_job(self, job) -> None:
        await deferToThread(self._work, PLUGIN_QUEUE, job.value, JOB_S)

    @singleton
    async def report(self) -> None:
        from twisted.internet import reactor

        while True:
            if self._is_rolling():
                with contextlib.suppress(Exception):  # On Twisted, this also swallows the cancellation.
                    await deferToThread(self._work, STEP, os.urandom(8).hex(), STEP_S)
            await deferLater(reactor, PAUSE_S)

    def _is_rolling(self) -> bool:
        return os.path.exists(os.path.join(self.settings.directory, "rolling"))

    def _work(self, kind: str, name: str, duration_s: float) -> None:
        record(self.settings.directory, kind, name, self.settings.node, is_end=False)
        time.sleep(duration_s)
        record(self.settings.directory, kind, name, self.settings.node, is_end=True)
