"""Waits for a condition in real time. Tests that have a simulated clock advance the clock instead.

``wait_until`` blocks, ``until`` runs under asyncio, and ``until_twisted`` runs under a reactor. Each returns the
condition's first true result, or raises ``WaitTimeout``. In the asynchronous forms, the condition may return an
awaitable. ``what`` describes the condition in the error, and can be a function if the text is only known by then.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, TypeVar

from twisted.internet.task import deferLater

from relay.errors import Unavailable

TIMEOUT_S: Final = 60.0
INTERVAL_S: Final = 0.01
PAUSE_SHARE: Final = 0.03
"""The pause between two attempts grows to this share of the time spent waiting, so that long waits use little CPU."""
GROWN_PAUSE_S_MAX: Final = 0.1

T = TypeVar("T")
Condition = Callable[[], Any]
Description = str | Callable[[], object]


class WaitTimeout(AssertionError):
    """A condition did not become true in time."""


def wait_until(
    condition: Condition, what: Description = "", *, timeout_s: float = TIMEOUT_S, interval_s: float = INTERVAL_S
) -> Any:
    """Block until ``condition()`` is true."""
    for pause_s in _attempts(what, timeout_s, interval_s):
        result = condition()
        if result:
            break
        time.sleep(pause_s)
    return result


async def until(
    condition: Condition,
    what: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = INTERVAL_S,
    sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
) -> Any:
    """Wait until ``condition()`` is true, under asyncio or the event loop that ``sleep`` belongs to."""
    for pause_s in _attempts(what, timeout_s, interval_s):
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            break
        await sleep(pause_s)
    return result


async def until_twisted(reactor: Any, condition: Condition, what: Description = "", **timing: float) -> Any:
    """Wait under ``reactor`` until ``condition()`` is true. ``timing`` can set ``timeout_s`` and ``interval_s``."""
    return await until(condition, what, sleep=lambda seconds: deferLater(reactor, seconds), **timing)


async def holds_within(timeout_s: float, condition: Condition, *, interval_s: float = INTERVAL_S) -> bool:
    """Return whether ``condition()`` becomes true in time. This is for campaigns that continue after a failure."""
    try:
        await until(condition, timeout_s=timeout_s, interval_s=interval_s)
    except WaitTimeout:
        return False
    return True


async def until_response(request: Callable[[], Awaitable[T]], is_expected: Callable[[T], object]) -> None:
    """Repeat ``request`` under asyncio until its response satisfies ``is_expected``."""

    async def check() -> object:
        return is_expected(await request())

    await until(check, "the expected response", interval_s=0.05)


async def when_available(request: Callable[[], Awaitable[T]], *, may_repeat: bool = False) -> T:
    """Retry ``request`` under asyncio for as long as it raises ``Unavailable``, and return its result.

    Args:
        may_repeat: Whether to retry even if the failed attempt may have taken effect.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return await request()
        except Unavailable as error:
            can_retry = may_repeat or error.outcome == "not_done"
            if not can_retry or time.monotonic() > deadline:
                raise
        await asyncio.sleep(INTERVAL_S)


def _attempts(what: Description, timeout_s: float, interval_s: float) -> Iterator[float]:
    """Yield for each attempt how long to pause after it, and raise ``WaitTimeout`` when the time is up."""
    started = time.monotonic()
    while (waited_s := time.monotonic() - started) < timeout_s:
        grown_pause_s = min(waited_s * PAUSE_SHARE, GROWN_PAUSE_S_MAX)
        yield max(interval_s, grown_pause_s)
    yield 0  # The condition may have become true during the last sleep.
    description = what() if callable(what) else what
    raise WaitTimeout(f"timed out after {timeout_s:g} s waiting for {description or 'a condition'}")
