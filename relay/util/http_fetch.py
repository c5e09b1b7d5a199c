"""One HTTP request with a bound on everything: time, size of the answer, redirects (none are followed)."""

from __future__ import annotations

from email.utils import parsedate_to_datetime
from typing import Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IConsumer, IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from twisted.web.http import PotentialDataLoss
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IBodyProducer, IResponse
from zope.interface import implementer

USER_AGENT: Final = b"relay"


class FetchFailed(Exception):
    """There is no answer, or none within the bounds; the sentence says why."""


@attrs.frozen
class FetchResponse:
    """What came back. ``problem``: why ``body`` is not all of it, as a sentence; '' when it is."""

    status: int
    body: bytes
    problem: str
    headers: Headers

    def retry_after_s(self, unix_time: float) -> float:
        """For how long it asks to be left alone (RFC 9110, 10.2.3), in seconds; 0 when it does not."""
        text = (self.headers.getRawHeaders("Retry-After") or [""])[0].strip()
        if text.isascii() and text.isdigit():
            return float(text)
        try:
            return max(0.0, parsedate_to_datetime(text).timestamp() - unix_time)
        except (ValueError, OverflowError):
            return 0.0


async def fetch(
    agent: IAgent,
    clock: IReactorTime,
    method: bytes,
    url: str,
    *,
    headers: dict[bytes, bytes],
    body: bytes | None,
    timeout_s: float,
    bytes_max: int,
) -> FetchResponse:
    """The answer. ``timeout_s`` is for all of it; when its head came, a body that is too large, too slow or broken off
    is a ``problem`` of the answer. Raises ``FetchFailed``, and nothing else but ``CancelledError`` when the caller is
    cancelled."""
    heads: list[tuple[IResponse, _Collector]] = []

    async def exchange() -> str:
        fields = Headers({b"User-Agent": [USER_AGENT], **{name: [value] for name, value in headers.items()}})
        producer = None if body is None else _Bytes(body)
        response: IResponse = await agent.request(method, url.encode(), fields, producer)
        collector = _Collector(bytes_max)
        heads.append((response, collector))
        response.deliverBody(collector)
        return await collector.done

    waiting = Deferred.fromCoroutine(exchange())
    waiting.addTimeout(timeout_s, clock)
    try:
        problem = await waiting
    except CancelledError:
        raise
    except Exception as error:
        problem = f"{type(error).__name__}: {error}"
        if not heads:
            raise FetchFailed(problem) from error
    response, collector = heads[0]
    return FetchResponse(response.code, collector.body, problem, response.headers)


@implementer(IBodyProducer)
class _Bytes:
    """A request's body that is there already."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self.length = len(body)

    # --- IBodyProducer

    def startProducing(self, consumer: IConsumer) -> Deferred[None]:  # noqa: N802 - Twisted's name
        consumer.write(self._body)
        done: Deferred[None] = Deferred()
        done.callback(None)
        return done

    def pauseProducing(self) -> None:
        """All of it was written at once."""

    def resumeProducing(self) -> None:
        """Likewise."""

    def stopProducing(self) -> None:
        """Likewise."""


class _Collector(Protocol):
    """Collects a body; over ``bytes_max`` the connection is cut. ``done``: why it is not whole, or ''."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._chunks: list[bytes] = []
        self._size = 0
        self.done: Deferred[str] = Deferred(lambda _: self._cut())

    @property
    def body(self) -> bytes:
        """What came, at most ``bytes_max``."""
        return b"".join(self._chunks)[: self._bytes_max]

    def _cut(self) -> None:
        abort = getattr(self.transport, "abortConnection", None) or getattr(self.transport, "loseConnection", None)
        if abort is not None:
            abort()

    # --- Protocol

    def dataReceived(self, data: bytes) -> None:
        if self._size <= self._bytes_max:
            self._chunks.append(data)
        self._size += len(data)
        if self._size > self._bytes_max:
            self._cut()
            if not self.done.called:
                self.done.callback(f"the answer has more than {self._bytes_max} bytes")

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        # Twisted's HTTP client costs a sixth of a node's start; who gets here has it loaded.
        from twisted.web.client import ResponseDone

        if self.done.called:
            return
        if isinstance(reason.value, (ResponseDone, PotentialDataLoss)):
            self.done.callback("")
        else:
            self.done.callback(f"the answer broke off: {reason.getErrorMessage()}")
