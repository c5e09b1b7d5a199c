"""Recognizes the restored wills that a program has outdated by starting again under another client ID.

A *birth* is a client's first publication on the channel of its own will, such as "online" for the will "offline". Each
process remembers the births of its own clients. When a will that was restored after a crash is due, its process asks
the others, because the program may have connected anywhere, and even before the will was restored.

A birth outdates only the wills whose body equals that of its client's own. Devices that share a user and a will topic
name themselves in the body, and the return of one must not hide the loss of another.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from twisted.internet.defer import Deferred, succeed

from relay.errors import RelayError
from relay.util.bounded_table import BoundedTable

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

FIND_OUTDATED: Final = "wills.find_outdated"
BIRTHS_MAX: Final = 20_000
WILLS_PER_REQUEST_MAX: Final = 1000
ANSWER_S: Final = 1.0
"""How long a will waits for a process that does not answer."""


class Birth(NamedTuple):
    """A birth at the reactor time ``at_s``."""

    at_s: float
    session_id: str


class RestoredWill(NamedTuple):
    """Describes a will that was restored ``age_s`` seconds ago, or has been held for that long.

    Attributes:
        session_id: The will's session, whose own birth does not outdate it.
        device: If set, a connected session of this device also outdates the will.
    """

    realm: str
    user: str
    channel: str
    checksum: int
    age_s: float
    session_id: str
    device: str


Question = tuple[RestoredWill, Deferred[bool]]


class Births:
    """Remembers the latest birth for each realm, user, channel and checksum of a will's body."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._latest: BoundedTable[tuple[str, str, str, int], Birth] = BoundedTable(BIRTHS_MAX)
        self._unasked: list[Question] = []

    def serve(self, requests: PeerRequests) -> None:
        """Answer the questions of other processes."""
        requests.register(FIND_OUTDATED, list[RestoredWill], self._find_outdated)

    def recorder_for(self, session: Session, will: Message) -> Callable[[], None]:
        """Return the function to call when the client of ``session`` publishes on the channel of its ``will``."""
        return partial(self._record, (session.realm.name, session.user, will.name, crc32(will.body)), session.id)

    def _record(self, key: tuple[str, str, str, int], session_id: str) -> None:
        self._latest.put_newest(key, Birth(self._hub.clock.seconds(), session_id))

    def is_outdated(self, session: Session, will: Message, since_s: float, device: str = "") -> Deferred[bool]:
        """Find out whether a will that was restored or held at the reactor time ``since_s`` is outdated.

        The result is ready at once unless other processes must be asked. See ``RestoredWill`` for ``device``.
        """
        hub = self._hub
        age_s = hub.clock.seconds() - since_s
        restored = RestoredWill(
            session.realm.name, session.user, will.name, crc32(will.body), age_s, session.id, device
        )
        if hub.peer_requests is None or not hub.peer_requests.peers():
            return succeed(self._is_outdated_here(restored))
        if not self._unasked:
            hub.flusher.at_turn_end(self._ask_all)
        answer: Deferred[bool] = Deferred()
        self._unasked.append((restored, answer))
        return answer

    def _ask_all(self) -> None:
        questions = self._unasked
        self._unasked = []
        for start in range(0, len(questions), WILLS_PER_REQUEST_MAX):
            self._ask(questions[start : start + WILLS_PER_REQUEST_MAX])

    def _ask(self, questions: Sequence[Question]) -> None:
        requests = self._hub.peer_requests
        assert requests is not None
        wills = [will for will, _ in questions]

        def report(responses: list[list[int] | RelayError]) -> None:
            # Let the wills be published if a process does not answer.
            answers = [response for response in responses if not isinstance(response, RelayError)]
            outdated = set(self._find_outdated(wills)).union(*answers)
            for index, (_, answer) in enumerate(questions):
                answer.callback(index in outdated)

        requests.call_each(requests.peers(), FIND_OUTDATED, wills, list[int], ANSWER_S).addCallback(report)

    def _find_outdated(self, wills: Sequence[RestoredWill]) -> list[int]:
        return [index for index, will in enumerate(wills) if self._is_outdated_here(will)]

    def _is_outdated_here(self, will: RestoredWill) -> bool:
        realm = self._hub.realms.get(will.realm)
        successor = None if realm is None else realm.devices.get((will.user, will.device))
        if successor is not None and successor.peer is not None:
            return True

        birth = self._latest.get((will.realm, will.user, will.channel, will.checksum))
        if birth is None or birth.session_id == will.session_id:
            return False
        if self._hub.clock.seconds() - birth.at_s <= will.age_s:
            return True
        # The time of the crash is unknown, so an earlier birth may be that of a predecessor, or of another device.
        session = self._hub.sessions.get(birth.session_id)
        return session is not None and session.peer is not None
