"""The node's HTTP client, used for JWT key sets, auth webhooks and event webhooks."""

from __future__ import annotations

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from twisted.web.client import Agent, HTTPConnectionPool, RequestTransmissionFailed, ResponseNeverReceived
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IBodyProducer, IResponse
from zope.interface import implementer


@implementer(IAgent)
class PersistentAgent:
    """An HTTP agent with keep-alive that retries once, on a new connection, if a request gets no response.

    A server may close an idle connection just as a request is sent. Twisted retries in that case, but not for POST. All
    of the node's requests are safe to repeat: an auth webhook gives the same answer again, and events have IDs by which
    a receiver can detect duplicates.
    """

    def __init__(self, reactor: IReactorTime) -> None:
        self.pool = HTTPConnectionPool(reactor)
        self._pooled = Agent(reactor, pool=self.pool)
        self._unpooled = Agent(reactor)

    def request(
        self,
        method: bytes,
        uri: bytes,
        headers: Headers | None = None,
        bodyProducer: IBodyProducer | None = None,  # noqa: N803 - Twisted's name
    ) -> Deferred[IResponse]:
        """Send a request as ``IAgent.request`` does. ``bodyProducer`` must support being started twice."""

        def retry(failure: Failure) -> Deferred[IResponse]:
            failure.trap(RequestTransmissionFailed, ResponseNeverReceived)
            reasons: list[Failure] = failure.value.reasons  # type: ignore[union-attr]  # both have them
            if any(reason.check(CancelledError) for reason in reasons):
                failure.raiseException()
            return self._unpooled.request(method, uri, headers, bodyProducer)

        return self._pooled.request(method, uri, headers, bodyProducer).addErrback(retry)
