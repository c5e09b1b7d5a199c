"""Makes an HTTP request with a timeout and a response size limit. Redirects are not followed."""

from __future__ import annotations

from email.utils import parsedate_to_datetime
from typing import Final, NoReturn

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IConsumer, IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IBodyProducer, IResponse
from zope.interface import implementer

USER_AGENT: Final = b"relay"
TOO_LARGE: Final = "the answer has more than"
"""The start of ``FetchResponse.problem`` for a body that exceeds the limit."""


class FetchFailed(Exception):
    """No response headers arrived, because the request failed or timed out."""


@attrs.frozen
class FetchResponse:
    """An HTTP response. ``problem`` explains why ``body`` is incomplete, or is "" if it is complete."""

    status: int
    body: bytes
    problem: str
    headers: Headers

    def retry_after_s(self, unix_time: float) -> float:
        """Return the delay in seconds that the Retry-After header requests (RFC 9110, 10.2.3), or 0."""
        text = (self.headers.getRawHeaders("Retry-After") or [""])[0].strip()
        if text.isascii() and text.isdigit():
            return float(text)
        try:
            return max(0.0, parsedate_to_datetime(text).timestamp() - unix_time)
        except ValueError, OverflowError:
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
    """Make an HTTP request and return the response. ``timeout_s`` covers the whole exchange.

    Once the headers have arrived, a body that is too large, too slow or truncated is reported in the response's
    ``problem``.

    Raises:
        FetchFailed: No response arrived.
        CancelledError: The caller was cancelled.
    """
    responses: list[tuple[IResponse, _BodyCollector]] = []

    async def exchange() -> str:
        request_headers = Headers({b"User-Agent": [USER_AGENT], **{name: [value] for name, value in headers.items()}})
        producer = None if body is None else _BytesProducer(body)
        response: IResponse = await agent.request(method, url.encode(), request_headers, producer)
        collector = _BodyCollector(bytes_max, clock)
        responses.append((response, collector))
        response.deliverBody(collector)
        return await collector.done

    deferred = Deferred.fromCoroutine(exchange())
    deferred.addTimeout(timeout_s, clock, _raise_timeout)
    try:
        problem = await deferred
    except CancelledError:
        raise
    except Exception as error:
        reasons = getattr(error, "reasons", ())  # Twisted wraps the cause in an exception without a readable text.
        cause = reasons[0].value if reasons else error
        problem = str(cause) if isinstance(cause, TimeoutError) else f"{type(cause).__name__}: {cause}"
        if not responses:
            raise FetchFailed(problem) from error

    response, collector = responses[0]
    return FetchResponse(response.code, collector.body, problem, response.headers)


def _raise_timeout(outcome: object, timeout_s: float) -> NoReturn:
    raise TimeoutError(f"timed out after {timeout_s:g} s")


@implementer(IBodyProducer)
class _BytesProducer:
    """A body producer for bytes that are already in memory."""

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
        """Do nothing, because the body is written in one piece."""

    def resumeProducing(self) -> None:
        """Do nothing, because the producer never pauses."""

    def stopProducing(self) -> None:
        """Do nothing, because the body has already been written."""


class _BodyCollector(Protocol):
    """Collects a response body, and drops the connection if it exceeds ``bytes_max``.

    ``done`` fires with "" if the body is complete, or else with a description of the problem.
    """

    def __init__(self, bytes_max: int, clock: IReactorTime) -> None:
        self._bytes_max = bytes_max
        self._clock = clock
        self._chunks: list[bytes] = []
        self._size = 0
        self.done: Deferred[str] = Deferred(lambda _: self._abort())

    @property
    def body(self) -> bytes:
        """The data received so far, truncated to ``bytes_max``."""
        return b"".join(self._chunks)[: self._bytes_max]

    def _abort(self) -> None:
        abort = getattr(self.transport, "abortConnection", None) or getattr(self.transport, "loseConnection", None)
        if abort is not None:
            abort()

    # --- Protocol

    def dataReceived(self, data: bytes) -> None:
        if self._size <= self._bytes_max:
            self._chunks.append(data)
        self._size += len(data)
        if self._size > self._bytes_max and not self.done.called:
            # If this is the end of the body, Twisted is about to keep the connection for another request, even if it
            # is closing. It detaches the transport then, so the later call closes only an unfinished response.
            self._clock.callLater(0, self._abort)
            self.done.callback(f"{TOO_LARGE} {self._bytes_max} bytes")

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        # Imported lazily: they add a sixth to start-up time, and are already loaded by the time this runs.
        from twisted.web.client import ResponseDone
        from twisted.web.http import PotentialDataLoss

        if self.done.called:
            return
        if isinstance(reason.value, (ResponseDone, PotentialDataLoss)):
            self.done.callback("")
        else:
            self.done.callback(f"the answer broke off: {reason.getErrorMessage()}")
