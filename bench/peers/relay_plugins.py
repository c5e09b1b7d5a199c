"""The plugins that ``bench/compare`` and ``bench/overload`` load into relay."""

from __future__ import annotations

import gc
import json
import time
from pathlib import Path
from typing import Any

from relay.errors import Denied


class OtherChannelHook:
    """Checks the publications to one channel, which the load does not use."""

    name = "hook"
    message_names = ["other"]

    def before_publish(self, session: Any, message: Any) -> None:
        """Reject long messages."""
        if len(message.body) > 2000:
            raise Denied("messages may have up to 2000 bytes")


class StallRecorder:
    """Logs each stall of the event loop, in milliseconds, as a line of ``stalls`` in the working directory.

    A stall is the thread's CPU time between two timer ticks, which does not depend on other load on the host.
    """

    name = "stalls"
    TICK_S = 0.01
    STALL_S_MIN = 0.02

    def start(self, node: Any) -> None:
        """Start the timer."""
        from twisted.internet import reactor

        self._call_later = reactor.callLater
        self._call_later(0, self._tick, None)

    def _tick(self, previous_s: float | None) -> None:
        now_s = time.thread_time()
        if previous_s is not None and now_s - previous_s >= self.STALL_S_MIN:
            with Path("stalls").open("a") as log:
                print(round((now_s - previous_s) * 1000), file=log)
        self._call_later(self.TICK_S, self._tick, now_s)


class PauseRecorder:
    """Logs each garbage collection as a line of JSON in ``gc-pauses``, in the working directory.

    The pause is the thread's CPU time, which does not depend on other load on the host.
    """

    name = "pauses"

    def __init__(self) -> None:
        self._began = 0.0
        gc.callbacks.append(self._record)

    def _record(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.thread_time()
            return
        pause_ms = (time.thread_time() - self._began) * 1000
        with Path("gc-pauses").open("a") as log:
            log.write(json.dumps({"ms": pause_ms, **info}) + "\n")
