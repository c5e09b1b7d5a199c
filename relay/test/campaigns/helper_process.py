"""Runs parts of a campaign in child processes so that they cannot delay each other. They exchange JSON lines.

The campaign creates a ``Helper``. The child module reads its task with ``task()``, receives commands through
``on_order``, and replies with ``say``. ``run`` runs the child's coroutine, on uvloop if it is installed.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

import msgspec

T = TypeVar("T")

LAG_EVERY_S: Final = 0.05


class Helper:
    """A child process that runs ``python -m module``, with ``task`` as a JSON argument."""

    def __init__(self, module: str, task: Any) -> None:
        text = msgspec.json.encode(task).decode()
        self._module = module
        self._process = subprocess.Popen(
            [sys.executable, "-m", module, text], text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    def hear(self) -> Any:
        """Return the child's next message. Raises ``RuntimeError`` if it has exited."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"{self._module} ended with status {self._process.wait()}")
        return json.loads(line)

    def order(self, what: Any) -> None:
        """Send a command to the child."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(what) + "\n")
        self._process.stdin.flush()

    def end(self) -> Any:
        """Close the child's input, wait for it to exit, and return its final message."""
        self.finish()
        result = self.hear()
        self._process.wait()
        return result

    def finish(self) -> None:
        """Close the child's input, to signal that there are no more commands."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def kill(self) -> None:
        """Kill the child if it is still running."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()


# --- in the child process ---------------------------------------------------------------------------------------------


def task(kind: type[T]) -> T:
    """Decode this process's task from its command line."""
    return msgspec.json.decode(sys.argv[1], type=kind)


def say(what: Any) -> None:
    """Send a message to the parent."""
    print(json.dumps(what), flush=True)


def on_order(callback: Callable[[Any], object]) -> None:
    """Call ``callback(command)`` for each command from the parent, and ``told(None)`` at the end of the input."""
    loop = asyncio.get_running_loop()

    def read() -> None:
        line = sys.stdin.readline()
        if not line:
            loop.remove_reader(sys.stdin)
        callback(json.loads(line) if line else None)

    loop.add_reader(sys.stdin, read)


def run(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine to completion, on uvloop if it is installed."""
    try:
        from uvloop import new_event_loop
    except ImportError:
        new_event_loop = asyncio.new_event_loop
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(coroutine)


class Lag:
    """Measures the maximum scheduling delay of this process's event loop, in ``most_s``."""

    def __init__(self) -> None:
        self.most_s = 0.0
        self._due = time.monotonic()
        self._look()

    def _look(self) -> None:
        now = time.monotonic()
        self.most_s = max(self.most_s, now - self._due)
        self._due = now + LAG_EVERY_S
        asyncio.get_running_loop().call_later(LAG_EVERY_S, self._look)
