"""The plugin through which the fault campaign's nodes compete for a lock and for a singleton task."""

from __future__ import annotations

import contextlib
import os
import time
from typing import Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.app import PluginSettings, singleton
from relay.errors import RelayError
from relay.interfaces import IRelayPlugin
from relay.test.campaigns.faults.holder_ledger import LOCK, TASK, Write

LEASE_S: Final = 5.0
"""The lock's lease. It equals the default of ``election_ttl_s``, which is the task's."""
WRITE_EVERY_S: Final = 0.1


class Settings(msgspec.Struct):
    """``directory`` has the protected resource, and ``node`` is this node's number."""

    directory: str
    node: int


def _pause() -> Deferred[None]:
    from twisted.internet import reactor

    return deferLater(reactor, WRITE_EVERY_S)


@implementer(IRelayPlugin)
class HolderPlugin:
    """Appends to a shared file for as long as it believes that it holds the lock, or runs the task.

    Only the process that runs the task keeps the lock. The others pass it on, so one fault can hit both holders.
    """

    name = "holder"
    settings = PluginSettings(Settings)
    _runs_task = False

    async def start(self, node) -> None:
        self._client = await node.connect()
        self._contending = Deferred.fromCoroutine(self._contend())

    async def stop(self) -> None:
        self._contending.cancel()
        with contextlib.suppress(CancelledError):
            await self._contending

    @singleton
    async def run(self, token) -> None:
        holder = os.urandom(8).hex()
        self._runs_task = True
        try:
            while True:
                self._write(Write(TASK, holder, self.settings.node, token, time.monotonic()))
                await _pause()
        finally:
            self._runs_task = False

    async def _contend(self) -> None:
        while True:
            with contextlib.suppress(RelayError):  # The campaign notices if nobody gets the lock.
                await self._hold_lock()
            await _pause()

    async def _hold_lock(self) -> None:
        holder = os.urandom(8).hex()
        async with self._client.lock(LOCK, ttl_s=LEASE_S) as lock:
            while True:
                now_s = time.monotonic()  # This comes first, so that ``held`` vouches for it even after a pause.
                self._write(Write(LOCK, holder, self.settings.node, lock.token, now_s, lock.held))
                await _pause()
                if not self._runs_task:
                    return

    def _write(self, write: Write) -> None:
        with open(os.path.join(self.settings.directory, "writes"), "ab") as file:
            file.write(msgspec.json.encode(write) + b"\n")
