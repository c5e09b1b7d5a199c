"""What answers the calls of one method, as the method's kind has it; a function knows messages, and nothing of streams.

============  ========================================================================================================
``UnaryMethod``     one message, one answer: ``await function(request, message)``
``ServerStreamingMethod``  one message, many answers: an async generator that the client's reading paces
``BidiStreamingMethod``    ``function(request, message)`` answers each message at once; all come within ``BODY_S``
============  ========================================================================================================

Functions raise ``status.Ended`` for what is wrong.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.http.message import HttpError, Request
from relay.http2 import status
from relay.http2.call import GrpcCall
from relay.util.coroutines import run
from relay.wire.grpc_lengths import framed, taken

log = Logger(namespace="relay.protocols.http2")

BODY_S: Final = 60.0
"""For a whole request: 2 MiB over a slow line."""
IDENTITY: Final = [(b"grpc-accept-encoding", b"identity")]

Answer = Callable[[Request, bytes], Coroutine[Any, Any, bytes]]
Answers = Callable[[Request, bytes], AsyncGenerator[bytes, None]]


@implementer(IProtocol)
class MessageReceiver:
    """Collects messages of at most ``bytes_max`` bytes, and hands them to ``message``."""

    __slots__ = ("_bytes_max", "_held", "call")

    def __init__(self, call: GrpcCall, bytes_max: int) -> None:
        self.call = call
        self._bytes_max = bytes_max
        self._held = bytearray()

    def message(self, data: bytes) -> None:
        """One has come."""
        raise NotImplementedError

    def fail(self, failure: Failure) -> None:
        """End the call with the error of a function; what is no ``Ended`` is our own mistake."""
        error = failure.value
        if self.call.over or self.call.ending is not None:
            return  # so it was cancelled
        if isinstance(error, HttpError):
            self.call.finish(status.OF_HTTP.get(error.status, status.UNKNOWN), error.sentence)
        elif isinstance(error, status.GrpcError):
            self.call.finish(error.code, error.sentence, error.trailers)
        else:
            log.failure("the answer to {path!r}", failure, path=self.call.request.path)
            self.call.finish(status.INTERNAL, "the node failed to answer; its log has the error")

    # --- IProtocol ------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self.connectionMade()

    def connectionMade(self) -> None:
        """Wait for the request, but not for ever."""
        self.call.within(BODY_S)

    def dataReceived(self, data: bytes) -> None:
        """Take the messages that are whole."""
        self._held += data
        try:
            for message in taken(self._held, self._bytes_max):
                self.message(message)
                if self.call.over:
                    return
        except FrameTooLarge as error:
            self.call.finish(status.RESOURCE_EXHAUSTED, f"{error} (api.request_bytes_max)")
        except RemoteProtocolError as error:
            self.call.finish(status.UNIMPLEMENTED, str(error), IDENTITY)

    def readConnectionLost(self) -> None:
        """The client has sent all it wants to."""

    def connectionLost(self, reason: Failure) -> None:
        """Nobody waits for an answer."""


class UnaryMethod(MessageReceiver):
    """See the module."""

    __slots__ = ("_function", "_message", "_work")

    def __init__(self, function: Answer, call: GrpcCall, bytes_max: int) -> None:
        super().__init__(call, bytes_max)
        self._function = function
        self._message: bytes | None = None
        self._work: Deferred[Any] | None = None

    def message(self, data: bytes) -> None:
        """Keep it until the request has ended."""
        if self._message is not None:
            self.call.finish(status.INVALID_ARGUMENT, "the method takes one message")
        self._message = data

    def readConnectionLost(self) -> None:
        """Answer."""
        call = self.call
        call.within(None)
        if self._message is None or self._held:
            call.finish(status.INVALID_ARGUMENT, "the request ends before its message does")
            return
        try:
            found = run(self.answer(call.request, self._message))
        except Exception:  # noqa: BLE001 - a function's mistake is answered and logged
            self.fail(Failure())
            return
        if isinstance(found, Deferred):
            self._work = found
            found.addCallbacks(self.done, self.fail)
        else:
            self.done(found)

    def answer(self, request: Request, message: bytes) -> Coroutine[Any, Any, Any]:
        """What ``done`` gets."""
        return self._function(request, message)

    def done(self, found: Any) -> None:
        """Send the answer."""
        call = self.call
        if not call.over:
            call.last(framed(found))

    def connectionLost(self, reason: Failure) -> None:
        """Stop working on it."""
        work, self._work = self._work, None
        if work is not None:
            work.cancel()


class ServerStreamingMethod(UnaryMethod):
    """See the module. As a producer it is told when the client takes more."""

    __slots__ = ("_answers", "_blocked", "_drained")

    def __init__(self, function: Answers, call: GrpcCall, bytes_max: int) -> None:
        super().__init__(_nothing, call, bytes_max)
        self._answers = function
        self._blocked = False
        self._drained: Deferred[None] | None = None

    async def answer(self, request: Request, message: bytes) -> None:
        """Send one after the other."""
        call = self.call
        call.registerProducer(self, True)
        async with aclosing(self._answers(request, message)) as found:
            async for each in found:
                call.write(framed(each))
                if self._blocked:
                    self._drained = Deferred()
                    await self._drained

    def done(self, found: Any) -> None:
        """That was all."""
        self.call.finish()

    # --- IPushProducer --------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """The client takes no more for now."""
        self._blocked = True

    def resumeProducing(self) -> None:
        """It does."""
        self._blocked = False
        drained, self._drained = self._drained, None
        if drained is not None and not drained.called:
            drained.callback(None)


class BidiStreamingMethod(MessageReceiver):
    """See the module."""

    __slots__ = ("_function",)

    def __init__(self, function: Callable[[Request, bytes], bytes], call: GrpcCall, bytes_max: int) -> None:
        super().__init__(call, bytes_max)
        self._function = function

    def message(self, data: bytes) -> None:
        """Answer it."""
        try:
            self.call.write(framed(self._function(self.call.request, data)))
        except Exception:  # noqa: BLE001 - as above
            self.fail(Failure())

    def readConnectionLost(self) -> None:
        """It was the last one."""
        self.call.finish()


async def _nothing(request: Request, message: bytes) -> bytes:
    return b""
