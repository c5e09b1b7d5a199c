"""The resume buffer of an idle session. It has a module of its own, because mypyc cannot subclass ``deque``."""

from __future__ import annotations

from collections import deque
from typing import Final

from relay.wire.message import Message


class EmptyResumeBuffer(deque[Message]):
    """An empty resume buffer shared by all idle resumable sessions, which saves 760 bytes for each."""

    __slots__ = ()

    def append(self, message: Message) -> None:
        """Fail, because the shared buffer must stay empty."""
        raise AssertionError("messages are kept by Session.buffer_for_resume")


NO_RESUME_BUFFER: Final[deque[Message]] = EmptyResumeBuffer()
