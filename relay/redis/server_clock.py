"""Reads the clock of one Redis server."""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable
from typing import Any

from txredisapi import ResponseError

from relay.util.monotonic_clock import monotonic_with_suspend

Execute = Callable[..., Awaitable[Any]]


class ServerClock:
    """The clock of the server at the other end of a connection.

    Attributes:
        offset_s: Its Unix time minus ``monotonic_with_suspend()``, or None if it has not told its time.
    """

    def __init__(self) -> None:
        self.offset_s: float | None = None
        # Only the Redis store needs TIME, and the predefined ACLs of managed services forbid INFO.
        self._readers = [_read_time, _read_info]

    async def read(self, execute: Execute) -> None:
        """Update ``offset_s``, if the server permits that. Raises ``RedisError``."""
        for reader in list(self._readers):
            sent_s = monotonic_with_suspend()
            try:
                server_s = await reader(execute)
            except ResponseError as error:
                if not is_forbidden(error):
                    raise
                server_s = None
            if server_s is not None:
                self._record_reading(server_s, sent_s, monotonic_with_suspend())
                return
            self._readers.remove(reader)

    def _record_reading(self, server_s: float, sent_s: float, received_s: float) -> None:
        # The server read its clock at some moment between the request and the reply. The offset changes only as far as
        # that requires, so a slow reply or a pause of this process does not move it.
        offset_s = time.time() - received_s if self.offset_s is None else self.offset_s
        self.offset_s = min(max(offset_s, server_s - received_s), server_s - sent_s)


def is_forbidden(error: object) -> bool:
    """Return whether an error says that the server forbids a command, or does not have it."""
    return isinstance(error, ResponseError) and (str(error).startswith("NOPERM") or "unknown command" in str(error))


async def _read_time(execute: Execute) -> float | None:
    seconds, microseconds = await execute("TIME")
    return int(seconds) + int(microseconds) / 1e6


async def _read_info(execute: Execute) -> float | None:
    match = re.search(rb"server_time_usec:(\d+)", await execute("INFO", "server"))
    return None if match is None else int(match[1]) / 1e6
