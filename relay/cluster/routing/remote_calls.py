"""Pulls over links: by a number of the node that asks, until the last reply, an error, a cancel, or a loss.

    ask ─── pull ──▶ ``asked`` ─▶ the core there
    ``replied`` ◀── reply (with ``more``: others follow) ──┘
    the next part, or the caller is gone ─── further ──▶ ``further``
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from relay.cluster.routing.batcher import RecordBatcher
from relay.cluster.routing.codec import FURTHER, PULL, REPLY, told_record
from relay.cluster.routing.peers import PeerNode
from relay.core.hub import error_message
from relay.errors import RelayError
from relay.interfaces import ILocalNode
from relay.wire import kinds
from relay.wire.internode import Target
from relay.wire.message import Message

NUMBER_MAX = 0xFFFF_FFFF


class RemoteCalls:
    """One per node. ``ended(bit, name)`` hears of each pull of this node that is over."""

    def __init__(self, here: ILocalNode, post: RecordBatcher, ended: Callable[[int, str], object]) -> None:
        self._here = here
        self._post = post
        self._ended = ended
        self._last = 0
        self._ours: dict[int, tuple[int, str, Callable[[Message | None], object]]] = {}
        """Node, procedure and who waits, by number."""
        self._theirs: dict[tuple[int, int], Callable[..., None]] = {}
        """What stops a pull of another node, or takes its next part, by node and number."""

    def __len__(self) -> int:
        return len(self._ours) + len(self._theirs)

    # --- of this node ---------------------------------------------------------------------------------------------

    def ask(
        self, neighbour: PeerNode, realm: bytes, name: str, target: bytes, message: Message, heard: Callable[..., Any]
    ) -> Callable[..., None]:
        """``heard(reply)`` gets each; None: the node is lost. Returns what takes the pull back, or sends a part."""
        number = self._last
        while True:
            number = number % NUMBER_MAX + 1
            if number not in self._ours:
                break
        self._last = number
        record = told_record(realm, message, target, number, PULL)
        self._ours[number] = neighbour.known.bit, name, heard
        self._post.send(neighbour, record)
        return partial(self._go_on, neighbour, number)

    def _go_on(self, neighbour: PeerNode, number: int, part: Message | None = None) -> None:
        if part is not None:
            if number in self._ours:
                self._post.send(neighbour, told_record(b"-", part, b"", number, FURTHER))
        elif self._forget(number) is not None:
            self._post.send(neighbour, told_record(b"-", Message(kinds.CANCEL), b"", number, FURTHER))

    def _forget(self, number: int) -> Callable[[Message | None], object] | None:
        found = self._ours.pop(number, None)
        if found is None:
            return None
        self._ended(*found[:2])
        return found[2]

    def replied(self, neighbour: PeerNode, number: int, reply: Message) -> None:
        """The other node has an answer."""
        found = self._ours.get(number)
        if found is None or found[0] != neighbour.known.bit:
            return
        if reply.kind != kinds.REPLY or not reply.flags & kinds.MORE:
            self._forget(number)
        found[2](reply)

    # --- of other nodes ---------------------------------------------------------------------------------------------

    def asked(self, neighbour: PeerNode, number: int, realm: str, target: Target, message: Message) -> None:
        """Another node wants an answer."""
        key = (neighbour.known.bit, number)
        self._theirs[key] = _nothing

        def reply(answer: Message) -> None:
            if answer.kind != kinds.REPLY or not answer.flags & kinds.MORE:
                self._theirs.pop(key, None)
            self._post.send(neighbour, told_record(b"-", answer, b"", number, REPLY))

        try:
            stop = self._here.pull(realm, target, message, reply)
        except RelayError as error:
            reply(error_message(error, 0))
            return
        if key in self._theirs:  # else it is answered already
            self._theirs[key] = stop

    def further(self, neighbour: PeerNode, number: int, message: Message) -> None:
        """The next part of a pull, or nobody waits there any more; nothing, when it has its answer."""
        key = neighbour.known.bit, number
        go_on = self._theirs.get(key)
        if go_on is None:
            return
        if message.kind == kinds.PULL:
            go_on(message)
        else:
            del self._theirs[key]
            go_on()

    def lost(self, bit: int) -> None:
        """A node is gone: who waits for it hears so, and nobody works for it any more."""
        for number in [number for number, (node, *_) in self._ours.items() if node == bit]:
            heard = self._forget(number)
            if heard is not None:
                heard(None)
        for key in [key for key in self._theirs if key[0] == bit]:
            self._theirs.pop(key, _nothing)()  # the end of one may have been that of others


def _nothing(part: Message | None = None) -> None:
    """Stops a pull that is only beginning."""
