"""Tracks the state of one candidate in a leader election. Both Raft elections and heartbeat elections use this.

campaign ─▶ busy ──▶ standby ──▶ on-duty ──give_up──▶ out
             ▲          │           │
             └──────────┴───────────┘  the leader is unknown: the lease was not renewed, or heartbeats stopped

busy     the leader is being determined; this candidate must not act as leader
standby  another candidate is the leader
on-duty  this candidate is the leader
out      this candidate has resigned, or never joined
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from zope.interface import implementer

from relay.interfaces import ICandidacy
from relay.util.coroutines import APPLICATION_EXCEPTIONS

log = Logger()

State = Literal["busy", "standby", "on-duty", "out"]
BUSY: Final = "busy"
STANDBY: Final = "standby"
ELECTED: Final = "on-duty"
OUT: Final = "out"

Token = tuple[int, int]


@implementer(ICandidacy)
class Candidacy:
    """Holds a candidate's state in one election.

    The callback ``changed`` is called after each change of state. The callback ``resign`` performs the resignation when
    ``give_up`` is called.
    """

    def __init__(
        self,
        election: str,
        value: bytes,
        changed: Callable[[ICandidacy], object],
        resign: Callable[[Candidacy], Deferred[None]],
    ) -> None:
        self.election = election
        self.value = value
        self.state: State = BUSY
        self.duty = ""
        self.token: Token | None = None
        self._on_change = changed
        self._resign = resign

    def give_up(self) -> Deferred[None]:
        return self._resign(self)

    def set_state(self, state: State, duty: str = "", token: Token | None = None) -> None:
        """Change the state, and call ``changed`` if anything is different. The state ``OUT`` is final."""
        if self.state == OUT or (state, duty, token) == (self.state, self.duty, self.token):
            return

        self.state = state
        self.duty = duty
        self.token = token
        try:
            self._on_change(self)
        except APPLICATION_EXCEPTIONS:  # a bug in one callback must not keep the other candidates from being notified
            log.failure("a callback of {election!r} failed in state {state}", election=self.election, state=state)
