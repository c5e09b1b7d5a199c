"""What workers, or nodes, ask of each other beside clients' messages: over the same links, so in one order.

    ask(worker, what, content) ─▶ who has taken ``what`` there ─▶ answer ─▶ done(content, error)
    tell(worker, what, content) ─▶ the same without an answer

Who is asked before the link to it stands is asked when it does. A link that is lost leaves open whether it was done.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.cluster.routing.codec import WORK, WORKED, Error, error_of, error_row, numbered_record
from relay.cluster.routing.exchange import MessageExchange
from relay.errors import RelayError, RemoteProtocolError

log = Logger(namespace="relay.workers")

NUMBER_MAX: Final = 0xFFFF_FFFF
EARLY_MAX: Final = 10_000
"""Requests that wait for a link."""

Done = Callable[[Any, RelayError | None], object]  # Any: what was asked for
Answer = Callable[[Any, RelayError | None], None]  # Any: as above
Taken = Callable[[int, Any, Answer], object]  # Any: by what is asked


def _unknown(worker: int, content: object, answer: Answer) -> None:
    answer(None, errors.NotFound("this worker does not do that"))  # a listener that is gone


_UNKNOWN: Final[tuple[msgspec.msgpack.Decoder[Any], Taken]] = (msgspec.msgpack.Decoder(), _unknown)  # Any: as above
_WORK: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_WORKED: Final = msgspec.msgpack.Decoder(tuple[msgspec.Raw, Error | None])


def _behind(worker: int) -> int:
    return worker + 1


def _before(node: int) -> int:
    return node - 1


class InternalRpc:
    """One per process. ``node_of`` gives the number on the links of who is asked, ``who_is`` the opposite, or less than
    0 for a stranger; by default these are workers from 0 on. ``ops``: of the records there and back. Without ``early``
    who has no link is not waited for."""

    def __init__(
        self, exchange: MessageExchange, node_of: Callable[[int], int] = _behind,
        who_is: Callable[[int], int] = _before,
        ops: tuple[int, int] = (WORK, WORKED), early: bool = True,
    ) -> None:  # fmt: skip
        self.node_of = node_of
        self.who_is = who_is
        self._neighbours = exchange.neighbours
        self._own = who_is(exchange.delivery.node)
        self._there, self._back = ops
        self._waits = early
        # Not as in an earlier life of this process: somebody may still answer that.
        self._last = int.from_bytes(os.urandom(4))
        self._taken: dict[str, tuple[msgspec.msgpack.Decoder[Any], Taken]] = {}  # Any: as above
        self._open: dict[int, tuple[int, Any, Done]] = {}  # Any: a type
        self._early: dict[int, list[tuple[int, bytes]]] = {}
        exchange.arrivals.share_work(self._there, self._asked)
        exchange.arrivals.share_work(self._back, self._answered)

    def take(self, what: str, content: Any, function: Taken) -> None:  # Any: a type
        """``function(who, content, answer)`` does ``what`` here."""
        self._taken[what] = _decoder(content), function

    def ask(self, who: int, what: str, content: object, reply: Any, done: Done) -> int:  # Any: a type
        """Have it done there, or here; ``done`` gets a ``reply``, or an error. Its number."""
        self._last = number = self._last % NUMBER_MAX + 1
        self._open[number] = who, reply, done
        if who == self._own:
            self._do(who, what, lambda decoder: content, partial(self._end, number))
        else:
            self._send(who, number, numbered_record(self._there, number, (what, content)))
        return number

    def tell(self, who: int, what: str, content: object) -> None:
        """The same of another, and nobody waits for it."""
        self._send(who, 0, numbered_record(self._there, 0, (what, content)))

    def tell_all(self, count: int, what: str, content: object) -> None:
        """All of so many workers but this one."""
        for worker in range(count):
            if worker != self._own:
                self.tell(worker, what, content)

    def give_up(self, number: int) -> None:
        """Wait no longer for this answer, if it has not come."""
        self._fail(number, "unknown")

    def lost(self, who: int) -> None:
        """It is gone: what it has not answered it may have done."""
        for number in [number for number, (asked, *_) in self._open.items() if asked == who]:
            self._fail(number, "unknown")

    def back(self, who: int) -> None:
        """It is there."""
        for _, record in self._early.pop(who, ()):
            self._send(who, 0, record)

    def _fail(self, number: int, outcome: errors.Outcome) -> None:
        if number in self._open:
            text = "the node's first worker cannot be reached now" if self._waits else "another node does not answer"
            self._end(number, None, errors.Unavailable(text, outcome=outcome))

    def _end(self, number: int, found: object, error: RelayError | None) -> None:
        asked = self._open.pop(number, None)
        if asked is not None:
            asked[2](found, error)

    def _send(self, who: int, number: int, record: bytes) -> None:
        neighbour = self._neighbours.by_node.get(self.node_of(who))
        if neighbour is not None and neighbour.known.bit & self._neighbours.usable:
            self._neighbours.post.send(neighbour, record)
        elif self._waits and len(self._early.setdefault(who, [])) < EARLY_MAX:
            self._early[who].append((number, record))
        elif number:
            self._fail(number, "not_done")

    def _asked(self, node: int, number: int, content: memoryview) -> None:
        what, packed = _read(_WORK, content)
        who = self.who_is(node)

        def answer(found: Any, error: RelayError | None) -> None:  # Any: as above
            if number:
                self._send(who, 0, numbered_record(self._back, number, (found, error_row(error))))

        if who >= 0:
            self._do(who, what, lambda decoder: _read(decoder, packed), answer)

    def _do(self, who: int, what: str, content: Callable[[Any], object], answer: Answer) -> None:  # Any: a decoder
        decoder, function = self._taken.get(what, _UNKNOWN)
        try:
            function(who, content(decoder), answer)
        except RelayError as error:
            answer(None, error)
        except Exception:  # noqa: BLE001 - our mistake: one request fails, the link goes on
            log.failure("doing {what} for {number}", what=what, number=who)
            answer(None, errors.InternalError())

    def _answered(self, node: int, number: int, content: memoryview) -> None:
        packed, why = _read(_WORKED, content)
        if number in self._open:
            error = error_of(why)
            self._end(number, _read(_decoder(self._open[number][1]), packed) if error is None else None, error)


@cache
def _decoder(content: Any) -> msgspec.msgpack.Decoder[Any]:  # Any: a type
    return msgspec.msgpack.Decoder(content)


def _read(decoder: msgspec.msgpack.Decoder[Any], packed: Any) -> Any:  # Any: the decoder says what it gives
    try:
        return decoder.decode(packed)
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"what another process says cannot be read: {error}") from None
