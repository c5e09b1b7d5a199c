"""The plugins that ``bench/compare`` loads into relay."""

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
