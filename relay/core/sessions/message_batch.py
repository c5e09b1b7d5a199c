"""Delivers the same series of messages to one session after another, at almost no cost per message."""

from __future__ import annotations

from collections import Counter
from functools import cached_property
from typing import TYPE_CHECKING, Final

from relay.core.sessions.send_buffer import DROPPABLE
from relay.core.sessions.session import buffered_bytes
from relay.errors import RelayError

if TYPE_CHECKING:
    from relay.core.sessions.base_peer import BasePeer
    from relay.core.sessions.session import Session
    from relay.wire.contracts import Frame
    from relay.wire.message import Message

MESSAGES_MAX: Final = 100
"""The size of a batch. A slow client's transport can push back between batches."""


class FrameCache:
    """Lets batches that overlap encode each of their messages once."""

    def __init__(self) -> None:
        # An entry keeps its message alive, so that no other message can get the same ``id``.
        self._entries: dict[tuple[int, int], tuple[Message, Frame]] = {}

    def encode(self, message: Message, peer: BasePeer) -> Frame:
        """Return the message in the encoding of ``peer``. Raises ``RelayError``."""
        key = id(message), peer.encoding
        entry = self._entries.get(key)
        if entry is None:
            entry = self._entries[key] = message, peer.encode(message)
        return entry[1]


class _EncodedBatch:
    """A batch in the encoding of ``peer``. Raises ``RelayError`` if that cannot express one of the messages."""

    def __init__(self, messages: list[Message], peer: BasePeer, cache: FrameCache | None) -> None:
        if cache is None:
            self.frames: list[Frame] = [peer.encode(message) for message in messages]
        else:
            self.frames = [cache.encode(message, peer) for message in messages]
        self.bytes_by_kind: Counter[int] = Counter()
        for message, frame in zip(messages, self.frames, strict=True):
            self.bytes_by_kind[message.kind] += len(frame)

    @cached_property
    def joined(self) -> bytes:
        """All the frames as one, for a peer that takes runs."""
        return b"".join(self.frames)


class MessageBatch:
    """Messages without flags or delivery options, which are encoded once for each encoding."""

    def __init__(self, messages: list[Message], cache: FrameCache | None = None) -> None:
        self._messages = messages
        self._cache = cache
        self._buffered_bytes = sum(map(buffered_bytes, messages))
        self._count_by_kind = Counter(message.kind for message in messages)
        self._encoded: dict[int, _EncodedBatch] = {}

    def send(self, session: Session, flags: int = DROPPABLE) -> None:
        """Do what ``Hub.deliver_accepted`` would do for each message and this session. ``flags`` are the outbox's."""
        peer = session.peer
        if session.migration is not None or session.protocol_state is not None:
            self._send_singly(session)
            return
        if peer is None:
            self._record_sent(session)
            return

        encoded = self._encoded.get(peer.encoding)
        if encoded is None:
            try:
                encoded = self._encoded[peer.encoding] = _EncodedBatch(self._messages, peer, self._cache)
            except RelayError:
                self._send_singly(session)  # This reports the faulty message, and delivers the others.
                return

        self._record_sent(session)
        for kind, size in encoded.bytes_by_kind.items():
            session.hub.metrics.bytes_out[kind] += size
        if peer.takes_runs():
            peer.send(encoded.joined)
        else:
            for frame in encoded.frames:
                peer.send(frame, None, flags)

    def _send_singly(self, session: Session) -> None:
        for message in self._messages:
            session.hub.deliver_accepted(message, (session,), skip=None, policy=None)

    def _record_sent(self, session: Session) -> None:
        """Count the messages, and add them to the session's resume buffer."""
        hub = session.hub
        hub.metrics.delivered += len(self._messages)
        for kind, count in self._count_by_kind.items():
            hub.metrics.frames_out[kind] += count
        session.record_sent(self._messages, self._buffered_bytes)
