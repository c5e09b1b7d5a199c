"""Describes where an invocation is waiting, for operators. It shows lines of code, and never a variable's value."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Final

from relay.hosting.invocation import Invocation

THREADS_SHOWN_MAX: Final = 3
PLUMBING: Final = (
    "relay.hosting.",
    "twisted.internet.defer",
    "twisted.python.",
    "twisted._threads",
    "concurrent.",
    "threading",
)
"""The modules whose frames are the same in every stack."""

# The attributes that give the frame of a coroutine or generator, and the object that it is waiting for.
_LINKS: Final = (("cr_frame", "cr_await"), ("ag_frame", "ag_await"), ("gi_frame", "gi_yieldfrom"))


def describe_wait(invocation: Invocation) -> str:
    """Return the stack of the invocation's coroutine and those of its threads, each with its innermost call last."""
    parts = [_format([*_awaiting_frames(invocation.code), *_awaiting_frames(invocation.generator)])]
    frames_by_thread = sys._current_frames() if invocation.threads else {}
    for work in invocation.threads[:THREADS_SHOWN_MAX]:
        if work.thread_id is None:
            parts.append(f"waiting for a thread of {work.pool_name}\n")
        elif work.thread_id in frames_by_thread:
            frames = [frame for frame, _ in traceback.walk_stack(frames_by_thread[work.thread_id])]
            parts.append(f"in a thread:\n{_format(frames[::-1])}")
    return "".join(parts)


def _awaiting_frames(code: object) -> Iterator[FrameType]:
    while code is not None:
        link = next((link for link in _LINKS if getattr(code, link[0], None) is not None), None)
        if link is None:
            return
        yield getattr(code, link[0])
        code = getattr(code, link[1], None)


def _format(frames: list[FrameType]) -> str:
    shown = (frame for frame in frames if not _is_plumbing(str(frame.f_globals.get("__name__"))))
    return "".join(traceback.StackSummary.extract((frame, frame.f_lineno) for frame in shown).format())


def _is_plumbing(module: str) -> bool:
    return module.startswith(PLUMBING)
