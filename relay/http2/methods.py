"""Adapts gRPC method functions to HTTP/2 calls, so that the functions deal with messages and not with streams.

There is one class per kind of method: ``UnaryMethod``, ``ServerStreamingMethod`` and ``BidiStreamingMethod``. The
functions report errors by raising ``status.GrpcError``.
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
from relay.http.message import HttpError
from relay.http.request import Request
from relay.http2 import status
from relay.http2.call import GrpcCall
from relay.util.coroutines import run_eagerly
from relay.wire.grpc_lengths import add_length_prefix, pop_messages

log = Logger()

BODY_S: Final = 60.0
"""The time allowed for a whole request, enough for 2 MiB over a slow link."""
IDENTITY: Final = [(b"grpc-accept-encoding", b"identity")]

Answer = Callable[[Request, bytes], Coroutine[Any, Any, bytes]]
Answers = Callable[[Request, bytes], AsyncGenerator[bytes]]

ANONYMOUS_BYTES_MAX: Final = 65_536
"""The number of request bytes that may be buffered before the caller has to be authenticated."""
OnTooLarge = Callable[[FrameTooLarge], object]
Admit = Callable[[Request], Coroutine[Any, Any, object]]


@implementer(IProtocol)
class MessageReceiver:
    """Splits a request into gRPC messages of at most ``bytes_max`` bytes, and passes each to ``message``."""

    __slots__ = ("_buffer", "_bytes_max", "_on_too_large", "call")

    def __init__(self, call: GrpcCall, bytes_max: int, on_too_large: OnTooLarge | None = None) -> None:
        self._on_too_large = on_too_large
        self.call = call
        self._bytes_max = bytes_max
        self._buffer = bytearray()

    def message(self, data: bytes) -> None:
        """Handle one request message."""
        raise NotImplementedError

    def fail(self, failure: Failure) -> None:
        """End the call because the method's function raised an exception.

        Any exception other than ``GrpcError`` or ``HttpError`` is logged as a bug.
        """
        error = failure.value
        if self.call.closed or self.call.final_trailers is not None:
            return  # The function was cancelled.
        if isinstance(error, HttpError):
            self.call.finish(status.OF_HTTP.get(error.status, status.UNKNOWN), error.message)
        elif isinstance(error, status.GrpcError):
            self.call.finish(error.code, error.message, error.trailers)
        else:
            log.failure("failed to answer {path!r}", failure, path=self.call.request.path)
            self.call.finish(status.INTERNAL, "the node failed to answer; its log has the error")

    # --- IProtocol ------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self.connectionMade()

    def connectionMade(self) -> None:
        """Start the timeout for receiving the request."""
        self.call.set_timeout(BODY_S)

    def dataReceived(self, data: bytes) -> None:
        """Buffer ``data`` and handle the messages that it completes."""
        self._buffer += data
        try:
            for message in pop_messages(self._buffer, self._bytes_max, "api.request_bytes_max"):
                self.message(message)
                if self.call.closed:
                    return
        except FrameTooLarge as error:
            if self._on_too_large is not None:
                self._on_too_large(error)
            self.call.finish(status.RESOURCE_EXHAUSTED, str(error))
        except RemoteProtocolError as error:
            self.call.finish(status.UNIMPLEMENTED, str(error), IDENTITY)

    def readConnectionLost(self) -> None:
        """Handle the end of the request."""

    def connectionLost(self, reason: Failure) -> None:
        """Handle the end of the call."""


class UnaryMethod(MessageReceiver):
    """A method with one request message and one response: ``await function(request, message)``.

    Args:
        admit: Checks the caller's credentials, and raises an exception to reject the call. It is called only for
            requests larger than ``ANONYMOUS_BYTES_MAX``, before the rest is read. ``function`` must therefore check the
            credentials too.
    """

    __slots__ = ("_admit", "_function", "_message", "_received", "_work")

    def __init__(
        self,
        function: Answer,
        call: GrpcCall,
        bytes_max: int,
        admit: Admit | None = None,
        on_too_large: OnTooLarge | None = None,
    ) -> None:
        super().__init__(call, bytes_max, on_too_large)
        self._admit = admit
        self._received = 0
        self._function = function
        self._message: bytes | None = None
        self._work: Deferred[Any] | None = None

    def message(self, data: bytes) -> None:
        """Store the message until the request has ended."""
        if self._message is not None:
            self.call.finish(status.INVALID_ARGUMENT, "the method takes one message")
        self._message = data

    def dataReceived(self, data: bytes) -> None:
        """Buffer ``data``, and authenticate the caller if the request turns out to be large."""
        super().dataReceived(data)
        self._received += len(data)
        if self._received > ANONYMOUS_BYTES_MAX and self._admit is not None and not self.call.closed:
            admit = self._admit
            self._admit = None
            self._check_caller(admit)

    def _check_caller(self, admit: Admit) -> None:
        try:
            result = run_eagerly(admit(self.call.request))
        except Exception:  # noqa: BLE001 - fail() reports it to the client and logs bugs
            self.fail(Failure())
            return
        if isinstance(result, Deferred):
            self._work = result
            self.call.pauseProducing()
            result.addCallbacks(lambda _: self.call.resumeProducing(), self.fail)

    def readConnectionLost(self) -> None:
        """Run the function, now that the request is complete."""
        call = self.call
        call.set_timeout(None)
        if self._message is None or self._buffer:
            call.finish(status.INVALID_ARGUMENT, "the request ends before its message does")
            return

        try:
            result = run_eagerly(self.answer(call.request, self._message))
        except Exception:  # noqa: BLE001 - fail() reports it to the client and logs bugs
            self.fail(Failure())
            return
        if isinstance(result, Deferred):
            self._work = result
            result.addCallbacks(self.done, self.fail)
        else:
            self.done(result)

    def answer(self, request: Request, message: bytes) -> Coroutine[Any, Any, Any]:
        """Return the coroutine whose result is passed to ``done``."""
        return self._function(request, message)

    def done(self, result: Any) -> None:
        """Send the response and end the call."""
        call = self.call
        if not call.closed:
            call.write_last(add_length_prefix(result))

    def connectionLost(self, reason: Failure) -> None:
        """Cancel the function if it is still running."""
        work = self._work
        self._work = None
        if work is not None:
            work.cancel()


class ServerStreamingMethod(UnaryMethod):
    """A method with one request message and many responses.

    The responses come from an async generator, which is advanced only as fast as the client reads.
    """

    __slots__ = ("_blocked", "_drained", "_generate_responses")

    def __init__(self, function: Answers, call: GrpcCall, bytes_max: int, admit: Admit | None = None) -> None:
        super().__init__(_empty_response, call, bytes_max, admit)
        self._generate_responses = function
        self._blocked = False
        self._drained: Deferred[None] | None = None

    async def answer(self, request: Request, message: bytes) -> None:
        """Send each response, waiting whenever the client is not keeping up."""
        call = self.call
        call.registerProducer(self, True)
        async with aclosing(self._generate_responses(request, message)) as responses:
            async for response in responses:
                call.write(add_length_prefix(response))
                if self._blocked:
                    self._drained = Deferred()
                    await self._drained

    def done(self, result: Any) -> None:
        """End the call after the last response."""
        self.call.finish()

    # --- IPushProducer --------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        """Suspend the generator, because the client is not keeping up."""
        self._blocked = True

    def resumeProducing(self) -> None:
        """Resume the generator."""
        self._blocked = False
        drained = self._drained
        self._drained = None
        if drained is not None and not drained.called:
            drained.callback(None)


class BidiStreamingMethod(MessageReceiver):
    """A method that answers each message synchronously with ``function(request, message)``.

    All messages must arrive within ``BODY_S``.
    """

    __slots__ = ("_function",)

    def __init__(self, function: Callable[[Request, bytes], bytes], call: GrpcCall, bytes_max: int) -> None:
        super().__init__(call, bytes_max)
        self._function = function

    def message(self, data: bytes) -> None:
        """Send the response to one message."""
        try:
            self.call.write(add_length_prefix(self._function(self.call.request, data)))
        except Exception:  # noqa: BLE001 - fail() reports it to the client and logs bugs
            self.fail(Failure())

    def readConnectionLost(self) -> None:
        """End the call after the client's last message."""
        self.call.finish()


async def _empty_response(request: Request, message: bytes) -> bytes:
    return b""
