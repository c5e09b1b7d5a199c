"""Counts running work against a limit, and reports a limit that has been reached.

Each built-in procedure, such as ``$raft.lease_keep``, has a limit of its own, which is ``handlers.running_max``. A
streaming one has ``limits.connections_max`` if that is higher. Each session can still have 16 running calls to it. For
the plugins' handlers, the sessions that share a budget count as one caller.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterator
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.hosting.invocation import Invocation
from relay.interfaces.problems import Problem

if TYPE_CHECKING:
    from relay.hosting.host import Host

REPORT_S: Final = 30.0
"""How long a refusal counts as a problem. A limit that is reached in bursts must not go unnoticed between them."""

log = Logger(__name__)


class RunningLimit:
    """The running work of one kind, such as the plugins' handlers, or the calls of one built-in procedure.

    Args:
        subject: Names the work, in the plural.
        setting: The setting that changes the limit, or "" if there is none.
        reserved: How much work each caller may have even when the limit has been reached. If this is not 0, no client
            can lock out the others, and the total is still bounded by the number of callers.
        caller_limit: How much work one caller may have, or 0 for no limit.

    Attributes:
        is_full: Whether the limit has been reached, in total or by any caller. If not, ``admits`` need not be called.
        running: The label of each piece of work, the oldest first.
    """

    def __init__(
        self, host: Host, subject: str, limit: int, setting: str = "", reserved: int = 0, caller_limit: int = 0
    ) -> None:
        self.subject = subject
        self.is_full = False
        self.running: dict[Deferred[Any], str] = {}
        self._clock = host.clock
        self._limit = limit
        self._setting = setting
        self._reserved = reserved
        self._caller_limit = caller_limit
        self._full_callers: set[Hashable] = set()
        self._count_by_caller: dict[Hashable, int] = {}
        self._refused_at = -math.inf
        self._cause = ""
        host.limits.append(self)

    @property
    def description(self) -> str:
        """Says that the limit has been reached, and which setting raises it."""
        setting = f" ({self._setting})" if self._setting else ""
        return f"{self._limit} {self.subject} are running, the limit{setting}"

    def resize(self, limit: int, setting: str) -> None:
        """Change the limit, and the setting that it comes from. Running work continues."""
        self._limit = limit
        self._setting = setting
        self._update_is_full()

    def admits(self, caller: Hashable = None) -> bool:
        """Return whether ``caller`` may start more work.

        A refusal because of the total is logged, and becomes a problem.
        """
        if self.is_caller_full(caller):
            return False
        if len(self.running) < self._limit or self._count_by_caller.get(caller, 0) < self._reserved:
            return True
        now = self._clock.seconds()
        if now - self._refused_at >= REPORT_S / 2:
            self._refused_at = now
            self._cause = self._describe_cause()
            log.warn("{cause}", cause=self._cause)
        return False

    def is_caller_full(self, caller: Hashable) -> bool:
        """Return whether ``caller`` has as much work as one caller may have."""
        return caller in self._full_callers

    def add(self, work: Deferred[Any], label: str, caller: Hashable = None) -> None:
        """Count ``work`` until it fires."""
        self.acquire(work, label, caller)
        work.addBoth(self._release_and_pass_on, work, caller)

    def acquire(self, work: Deferred[Any], label: str, caller: Hashable) -> None:
        """Count ``work`` until ``release`` is called. Unlike ``add``, this costs no callback of its own."""
        self.running[work] = label
        if self._reserved or self._caller_limit:
            self._count_for_caller(caller, 1)
        if len(self.running) >= self._limit or self._full_callers:
            self.is_full = True

    def release(self, work: Deferred[Any], caller: Hashable) -> None:
        """Stop counting ``work``."""
        del self.running[work]
        if self._reserved or self._caller_limit:
            self._count_for_caller(caller, -1)
        if self.is_full:
            self._update_is_full()

    def cancel_all(self, *, spare_s: float = 0) -> None:
        """Cancel the running work, unless it was cancelled less than ``spare_s`` ago and may be cleaning up."""
        now = self._clock.seconds()
        for work in list(self.running):
            is_cleaning_up = isinstance(work, Invocation) and 0 <= now - work.cancelled_at < spare_s
            if not is_cleaning_up:
                work.cancel()

    def problems(self) -> Iterator[Problem]:
        """Yield a problem while the limit is reached, and for a while after it has caused a refusal."""
        if self._clock.seconds() - self._refused_at < REPORT_S:
            yield Problem("application", self._cause)
        elif len(self.running) >= self._limit:
            yield Problem("application", self._describe_cause())

    def _describe_cause(self) -> str:
        [(label, count)] = Counter(self.running.values()).most_common(1)
        culprit = "" if label in self.subject else f"; {count} of them are {label}"
        return f"{self.description}, so more are refused{culprit}"

    def _release_and_pass_on(self, outcome: object, work: Deferred[Any], caller: Hashable) -> object:
        self.release(work, caller)
        return outcome

    def _count_for_caller(self, caller: Hashable, added: int) -> None:
        count = self._count_by_caller.get(caller, 0) + added
        if count:
            self._count_by_caller[caller] = count
        else:
            del self._count_by_caller[caller]
        if 0 < self._caller_limit <= count:
            self._full_callers.add(caller)
        elif self._full_callers:
            self._full_callers.discard(caller)

    def _update_is_full(self) -> None:
        self.is_full = len(self.running) >= self._limit or bool(self._full_callers)
