"""The node's HTTP client, for key sets, call-outs and webhooks."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure
from twisted.web.client import Agent, HTTPConnectionPool, RequestTransmissionFailed, ResponseNeverReceived
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IBodyProducer, IResponse
from zope.interface import implementer


@implementer(IAgent)
class PersistentAgent:
    """Keeps connections. A server may close one in the moment in which the next request goes out on it; Twisted then
    asks again by itself, but not by POST. Nothing that a node asks does harm when it is asked twice (a call-out decides
    the same, a webhook's events have ids), so it is asked once more, on a new connection."""

    def __init__(self, reactor: Any) -> None:
        self.pool = HTTPConnectionPool(reactor)
        self._kept = Agent(reactor, pool=self.pool)
        self._new = Agent(reactor)

    def request(
        self,
        method: bytes,
        uri: bytes,
        headers: Headers | None = None,
        bodyProducer: IBodyProducer | None = None,  # noqa: N803 - Twisted's name
    ) -> Deferred[IResponse]:
        """As ``IAgent``. ``bodyProducer`` can be started twice."""

        def again(failure: Failure) -> Deferred[IResponse]:
            failure.trap(RequestTransmissionFailed, ResponseNeverReceived)
            reasons: list[Failure] = failure.value.reasons  # type: ignore[union-attr]  # both have them
            if any(each.check(CancelledError) for each in reasons):
                failure.raiseException()
            return self._new.request(method, uri, headers, bodyProducer)

        return self._kept.request(method, uri, headers, bodyProducer).addErrback(again)
