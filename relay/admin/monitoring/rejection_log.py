"""The last refusals, each with its reason and what helps against it.

    Gate, Connection   connections that may not come in, and those that the node ends ─┐
    the HTTP layer     pages of other sites, API keys                                  ├─▶ note ─▶ ``node.refusals``
    Hub.refuse         requests answered with an error                                ─┘

Those alike are one row with a count, so that a client that tries again and again does not push the others out.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, Literal

from relay.admin.schema.node import RefusalShown
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.errors import RelayError
    from relay.interfaces import IPeer
    from relay.wire.message import Message

What = Literal["connection", "request", "page", "key"]

ORDINARY: Final = frozenset((kinds.NORMAL, kinds.DRAIN, kinds.KICKED, kinds.REPLACED, kinds.REVOKED, kinds.IDLE))
"""Ends of connections that refuse nothing."""
TEXT_LETTERS_MAX: Final = 300

OWN: Final = "reserved for the server"
_SETTING: Final = re.compile(r"\b[a-z_]+(?:\.[a-z_]+)+\b")
CURES: Final = {
    "denied": "Give the user this permission: `permissions` of the authenticator in `auth`, or in the token.",
    "unauthorized": "The client has to send a valid token or password; `auth.allow_anonymous` lets clients in without.",
    "unauthenticated": "The client has to send a valid token or password.",
    "expired": "The client has to fetch a new token before the old one runs out; clocks may differ by `leeway_s`.",
    "auth_unavailable": "Who decides about logins did not answer: look at the URLs in `auth`, and at the log.",
    "refused": "A plugin of this node refused it: its code or its log lines say why.",
    "no_receiver": "The user is not here. To have messages wait for them, push with level 1, or by a rule in `pushes`.",
    "no_provider": "Start the program that provides this procedure, or correct the name.",
    "provider_lost": "The program that was asked has gone before it answered: look at its log.",
    "deadline": "The answer took too long: look at the provider, or call with a longer deadline.",
    "protocol": "The client speaks something else: compare its protocol and version with those of the listener.",
    "version_mismatch": "Update the client: it speaks another version of the protocol.",
    "too_large": "Send less at once, or raise `limits.frame_bytes_max`.",
    "slow_consumer": "The client takes less than is sent to it: see `slow`, or subscribe with a rate.",
    "rate": "The client sends more than it may: `limits.frames_per_s_max` and `limits.bytes_per_s_max`.",
    "handshake_timeout": "The client connected and said nothing: often a monitor or a port scan.",
    "limit": "A limit of this node is reached.",
    "full": "There is no room: let somebody take what waits, or raise the limit.",
    "unavailable": "The node starts, stops, or a part of it is away; clients try again by themselves.",
    "page": "Allow the page's origin: `websocket.origins` of the listener.",
    "key": "Use a key of `api.keys`; `relay key api` makes one.",
}


class RejectionLog:
    """One per node; ``count_max`` rows. ``wall`` gives Unix time in seconds."""

    def __init__(self, wall: Callable[[], float], count_max: int) -> None:
        self._wall = wall
        self.count_max = count_max
        self._rows: dict[tuple[str, ...], RefusalShown] = {}
        self._number = 0

    def __iter__(self) -> Iterator[RefusalShown]:
        """The newest first."""
        return reversed(self._rows.values())

    def request(self, session: Session, message: Message, error: RelayError) -> None:
        """For ``Hub.on_refused``."""
        peer = session.peer
        self.note(
            "request", error.label, str(error), name=message.name, kind=kinds.KINDS.get(message.kind, ""),
            user=session.user, session=session.id, realm=session.realm.name,
            address="" if peer is None else peer.address, listener="" if peer is None else peer.listener,
        )  # fmt: skip

    def connection(self, peer: IPeer, session: Session | None, reason: int, text: str) -> None:
        """For ``Gate.on_closed``."""
        if reason not in ORDINARY:
            who = {} if session is None else {"user": session.user, "session": session.id, "realm": session.realm.name}
            name = kinds.CLOSE_REASONS[reason][0]
            self.note("connection", name, text, address=peer.address, listener=peer.listener, **who)

    def arrival(self, address: str, listener: str, reason: int) -> None:
        """For ``Gate.on_turned_away``: a connection that was closed at once."""
        text = {
            kinds.LIMIT: "too many connections, from this address or in all",
            kinds.UNAUTHORIZED: "this address may not connect (allow and deny of the listener)",
        }.get(reason, "the node is stopping")
        self.note("connection", kinds.CLOSE_REASONS[reason][0], text, address=address, listener=listener)

    def key(self, address: str, text: str) -> None:
        """A wrong API key."""
        self.note("key", "unauthenticated", text, address=address)

    def page(self, listener: str) -> Callable[[str, str, str], None]:
        """For ``Entrance.on_refused`` of that listener."""

        def note(address: str, origin: str, text: str) -> None:
            self.note("page", "unauthorized", text, name=origin, address=address, listener=listener)

        return note

    def note(
        self, what: What, label: str, text: str, *, name: str = "", kind: str = "", user: str = "", session: str = "",
        realm: str = "", address: str = "", listener: str = "",
    ) -> None:  # fmt: skip
        """One more. ``label``: the error's; ``name``: what it was about."""
        text, now_ms = text[:TEXT_LETTERS_MAX], int(self._wall() * 1000)
        key = (what, label, text, name, user or address, realm)
        before = self._rows.pop(key, None)
        self._number += 1
        while len(self._rows) >= self.count_max:
            del self._rows[next(iter(self._rows))]
        self._rows[key] = RefusalShown(
            number=self._number, what=what, error=label, text=text, kind=kind, name=name,
            cure=cure(what, label, text) if before is None else before.cure,
            user=user, session=session, realm=realm, address=address, listener=listener,
            count=1 if before is None else before.count + 1, at_ms=now_ms,
            first_at_ms=now_ms if before is None else before.first_at_ms,
        )  # fmt: skip


def cure(what: str, label: str, text: str) -> str:
    """What helps; '' where nothing general can be said."""
    if OWN in text:
        return "Choose another name."
    setting = _SETTING.search(text)
    if setting is not None and label in ("limit", "full", "rate") and what != "page":
        return f"If this is ordinary use, raise `{setting[0]}`; else look at what the client does."
    return CURES.get(what if what in ("page", "key") else label, "")
