"""The application's API for a peer-to-peer conversation with another client."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Self

from relay.client.direct._rejoin import _Rejoiner
from relay.client.direct.interfaces import AttemptResult, DirectPath, PathOwner
from relay.client.direct.path_selection import PathSelector
from relay.client.direct.sequencing import FrameEncoding
from relay.client.driver import Driver
from relay.client.events import Answer, Call, Event, compose
from relay.client.protocol.requests import error_message, error_of
from relay.client.runtime import OneShotEvent, Task, Waiter
from relay.client.subscriptions import Callback, Handler
from relay.errors import (
    ConnectionClosed,
    DeadlineExceeded,
    FrameTooLarge,
    Full,
    InternalError,
    LimitExceeded,
    NoProvider,
    Outcome,
    RelayError,
)
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.names import check_name
from relay.wire.signaling import _REJOIN_WAY, CallInvite


class Direct:
    """A conversation with another client. Messages arrive exactly once and in order, whichever path they take.

    Set its callbacks before your next ``await``, or early messages may be missed. Every method that sends raises
    ``ConnectionClosed`` if the conversation has ended, and ``FrameTooLarge`` if the message exceeds
    ``message_bytes_max``.

    Attributes:
        user: The other client's user.
        session: The other client's session ID. It changes if that client continues in a new session.
        device: The other client's device name.
        info: On the invited side, the value that the caller passed to ``Client.direct``.
        calling: Whether this client started the conversation.
    """

    def __init__(
        self,
        driver: Driver,
        invite: CallInvite,
        calling: bool,
        form: FrameEncoding,
        make: Callable[[PathOwner], DirectPath] | None,
    ) -> None:
        self.user = invite.user
        self.session = invite.session
        self.device = invite.device
        self.info = invite.info
        self.calling = calling
        self._driver = driver
        self._listener: ConversationListener = ConversationListener(driver, invite, form, lambda: self.paths)
        self._invite = invite
        self._rejoiner: _Rejoiner | None = None
        if _REJOIN_WAY in invite.ways:
            self._rejoiner = _Rejoiner(driver, invite, calling, self._handle_rejoin, self._handle_refused_rejoin)
        self.paths: PathSelector = PathSelector(
            driver, invite.call, calling, form, make, self._listener, _rejoiner=self._rejoiner
        )
        self._listener.hold("new")

    @property
    def path(self) -> str:
        """The path that this side sends on: ``node`` or ``direct``."""
        return "direct" if self.paths.direct else "node"

    @property
    def attempts(self) -> tuple[AttemptResult, ...]:
        """The results of recent attempts to open a direct path, oldest first."""
        return tuple(self.paths.attempts)

    @property
    def message_bytes_max(self) -> int:
        """The maximum size of a message, including its name. Binary data sent to a browser grows by a third."""
        return self.paths.node.frame_bytes_max

    def tell(self, name: str, value: Any = b"", *, codec: str | int | None = None) -> bool:
        """Send a one-way message without waiting.

        Returns:
            False if the send window is full. In that case, await :meth:`room` before sending more. If you keep sending,
            the method eventually raises ``Full``.
        """
        check_name(name)
        self._listener.send(compose(kinds.PUSH, name, value, {}, codec))
        return self.paths.counted.has_room

    async def room(self) -> None:
        """Wait until the send window has space."""
        await self._listener.room()

    async def push(self, name: str, value: Any = b"", *, codec: str | int | None = None, ack: bool = True) -> None:
        """Send a one-way message, and wait until the other client has received it.

        If ``ack`` is False, wait only until the send window has space.
        """
        self.tell(name, value, codec=codec)
        if ack:
            await self._listener.confirmed()
        else:
            await self._listener.room()

    async def call(
        self, name: str, value: Any = b"", *, codec: str | int | None = None, timeout_s: float | None = None
    ) -> Event:
        """Call a procedure that the other client has registered with :meth:`register`, and return the reply.

        Raises:
            NoProvider: If the other client has no handler for ``name``.
            DeadlineExceeded: If there is no reply within ``timeout_s``.
            RelayError: If the handler raised it.
        """
        check_name(name)
        return Event(await self._listener.ask(compose(kinds.PULL, name, value, {}, codec), timeout_s))

    pull = call  # The protocol's name for a call.

    def on_push(self, name: str, callback: Callback) -> None:
        """Call ``callback(event)`` for each push named ``name``.

        A callback for the name ``**`` receives every push that has no other callback.
        """
        self._listener.pushes[name] = callback

    def register(self, name: str, handler: Handler) -> None:
        """Handle calls to ``name``. ``handler(call)`` returns a value or an ``Answer``, and may be async."""
        self._listener.handlers[name] = handler

    def on_path(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(path)`` whenever :attr:`path` changes."""
        self._listener.watchers.append(callback)

    def pause(self) -> None:
        """Stop receiving messages, including replies, until :meth:`resume`. This applies backpressure to the sender."""
        self._listener.hold("application")

    def resume(self) -> None:
        """Resume receiving messages after :meth:`pause`."""
        self._listener.release("application")

    def begin(self) -> None:
        """Start delivering messages in the next event loop iteration, after the application has set its callbacks."""
        runtime = self._driver.runtime
        runtime.call_at(runtime.now(), partial(self._listener.release, "new"))

    async def close(self) -> None:
        """End the conversation once the other client has received everything, or after ``close_timeout_s``."""
        runtime = self._driver.runtime
        timeout = runtime.call_at(runtime.now() + self._driver.core.options.close_timeout_s, self.abort)
        try:
            await self._listener.confirmed()
        except ConnectionClosed:
            return  # Already closed, which is what the caller wanted.
        finally:
            timeout.cancel()
            self.abort()

    def abort(self) -> None:
        """End the conversation immediately."""
        self.paths.end(None)

    async def wait_closed(self) -> RelayError | None:
        """Wait until the conversation ends. Return the error, or None if either side closed it or its client."""
        await self._listener.gone.wait()
        return self._listener.error

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _handle_rejoin(self, peer: CallInvite) -> None:
        """Continue with the other client's current session, and with the servers of this client's current node."""
        self.session = self._invite.session = peer.session
        self._invite.address = peer.address
        self._invite.stun = peer.stun
        self._invite.turn = peer.turn
        self._listener._sender_fields = {**self._listener._sender_fields, kinds.FROM_SESSION: peer.session}
        self.paths.resume_relaying()

    def _handle_refused_rejoin(self, error: RelayError | None) -> None:
        self.paths.unreachable(error)
        if error is not None:
            self.paths.end(error)  # An open direct path must not outlast the permission for it.


class ConversationListener:
    """The ``PathListener`` of a conversation. It dispatches incoming messages and tracks pending calls and sends."""

    def __init__(
        self, driver: Driver, invite: CallInvite, form: FrameEncoding, paths: Callable[[], PathSelector]
    ) -> None:
        self.pushes: dict[str, Callback] = {}
        self.handlers: dict[str, Handler] = {}
        self.watchers: list[Callable[[str], Any]] = []
        self.gone = OneShotEvent(driver.runtime)
        self.error: RelayError | None = None
        self._driver = driver
        self._encoding = form
        self._get_paths = paths
        self._sender_fields = {
            kinds.FROM_USER: invite.user,
            kinds.FROM_SESSION: invite.session,
            kinds.FROM_DEVICE: invite.device,
        }
        self._pause_reasons: set[str] = set()
        self._seq = 0
        self._pending_calls: dict[int, Waiter] = {}
        self._handler_tasks: dict[object, Task | None] = {}
        self._ack_waiters: deque[tuple[int, Waiter]] = deque()
        self._blocked_senders: list[Waiter] = []

    def send(self, message: Message) -> None:
        """Encode and send a message. Raises ``ConnectionClosed``, ``FrameTooLarge`` or ``Full``."""
        self._driver.check_caller()
        paths = self._get_paths()
        limit = self._driver.core.options.direct.queue_bytes_max
        if paths.over:
            raise self._closed_error("not_done")

        frame = self._encoding.encode(message)
        if len(frame) > paths.node.frame_bytes_max:
            raise FrameTooLarge(f"a conversation's messages are limited to {paths.node.frame_bytes_max} bytes")
        if paths.counted.kept_bytes + len(frame) > limit:
            raise Full(f"more than {limit} bytes are unacknowledged (direct.queue_bytes_max); await room() first")
        paths.counted.send(frame)

    async def confirmed(self) -> None:
        """Wait until the other client has acknowledged everything sent so far."""
        channel = self._get_paths().counted
        if channel.confirmed < channel.sent:
            waiter = self._create_waiter()
            self._ack_waiters.append((channel.sent, waiter))
            try:
                await waiter
            finally:
                del waiter  # It may hold an error, whose traceback refers to this frame.

    async def room(self) -> None:
        """Wait until the send window has space."""
        if not self._get_paths().counted.has_room:
            waiter = self._create_waiter()
            self._blocked_senders.append(waiter)
            try:
                await waiter
            finally:
                del waiter  # It may hold an error, whose traceback refers to this frame.

    async def ask(self, message: Message, timeout_s: float | None) -> Message:
        """Send a call and return its reply."""
        runtime = self._driver.runtime
        options = self._driver.core.options
        if len(self._pending_calls) >= options.pending_max:
            raise Full(f"{options.pending_max} calls are already waiting for replies (pending_max)")

        self._seq += 1
        message.seq = self._seq
        self.send(message)

        pending = self._pending_calls
        pending[message.seq] = runtime.waiter()  # As a local variable, it would be in a cycle with its error.
        deadline = runtime.now() + (options.request_timeout_s if timeout_s is None else timeout_s)
        timeout = runtime.call_at(
            deadline, lambda: pending[message.seq].fail(DeadlineExceeded(f"no answer to {message.name} in time"))
        )
        try:
            reply: Message = await pending[message.seq]
        finally:
            timeout.cancel()
            del pending[message.seq]
        return reply

    def hold(self, reason: str) -> None:
        """Pause delivery until ``release`` is called with the same ``reason``."""
        self._pause_reasons.add(reason)
        self._get_paths().counted.paused = True

    def release(self, reason: str) -> None:
        """Remove one reason for pausing, and resume delivery if it was the last."""
        self._pause_reasons.discard(reason)
        paths = self._get_paths()
        paths.counted.paused = bool(self._pause_reasons) or paths.over
        paths.heard([])

    # --- PathListener -----------------------------------------------------------------------------------------------

    def frame(self, frame: bytes) -> None:
        """Dispatch an incoming push, call or reply."""
        message = self._encoding.decode(frame)
        message.fields = {**message.fields, **self._sender_fields} if message.fields else self._sender_fields

        if message.kind == kinds.PUSH:
            callback = self.pushes.get(message.name, self.pushes.get("**"))
            self._driver.callbacks.call(callback, Event(message))
        elif message.kind == kinds.PULL:
            # On Twisted, the handler can finish and remove its key before spawn() returns.
            key = object()
            self._handler_tasks[key] = None
            task = self._driver.callbacks.launch(self._handle_call(key, message))
            if key in self._handler_tasks:
                self._handler_tasks[key] = task
        elif message.seq in self._pending_calls:
            waiter = self._pending_calls[message.seq]
            if message.kind == kinds.ERROR:
                waiter.fail(error_of(message))
            else:
                waiter.succeed(message)

    def progressed(self) -> None:
        """Resume the senders that were waiting for acknowledgements or window space."""
        channel = self._get_paths().counted
        while self._ack_waiters:
            frame_number, waiter = self._ack_waiters[0]
            if frame_number > channel.confirmed:
                break
            self._ack_waiters.popleft()
            waiter.succeed(None)

        if self._blocked_senders and channel.has_room:
            blocked = self._blocked_senders
            self._blocked_senders = []
            for waiter in blocked:
                waiter.succeed(None)

    def moved(self) -> None:
        """Notify the ``on_path`` callbacks."""
        for watcher in self.watchers:
            self._driver.callbacks.call(watcher, "direct" if self._get_paths().direct else "node")

    def ended(self, error: RelayError | None) -> None:
        """Fail all pending operations and cancel running handlers."""
        self.error = error
        paths = self._get_paths()
        self._get_paths = lambda: paths  # The original refers to the conversation, as the callbacks often do.
        self.pushes.clear()
        self.watchers = []
        self.hold("over")
        self.progressed()

        waiters = [waiter for _, waiter in self._ack_waiters]
        waiters += self._blocked_senders
        waiters += self._pending_calls.values()
        self._ack_waiters.clear()
        self._blocked_senders = []
        for waiter in waiters:
            waiter.fail(self._closed_error("unknown"))

        for task in list(self._handler_tasks.values()):
            if task is not None:
                task.cancel()
        self.handlers.clear()
        self.gone.fire()

    # --- internals --------------------------------------------------------------------------------------------------

    def _create_waiter(self) -> Waiter:
        if self._get_paths().over:
            raise self._closed_error("unknown")
        return self._driver.runtime.waiter()

    def _closed_error(self, outcome: Outcome) -> ConnectionClosed:
        reason = f": {self.error}" if self.error else ""
        return ConnectionClosed(f"the conversation has ended{reason}", outcome=outcome)

    async def _handle_call(self, key: object, request: Message) -> None:
        try:
            try:
                self.send(await self._run_handler(request))
            except self._driver.callbacks.failures as error:
                if self._get_paths().over:
                    return
                self._send_error(request, self._driver.callbacks.error_for_caller(request.name, error))
        except Full as error:  # The other client keeps calling but does not read the replies.
            self._handler_tasks.pop(key)
            self._get_paths().end(error)
        finally:
            self._handler_tasks.pop(key, None)

    def _send_error(self, request: Message, error: RelayError) -> None:
        try:
            self.send(error_message(request.seq, error))
        except FrameTooLarge as cause:
            self.send(error_message(request.seq, InternalError(f"the provider's error cannot be sent: {cause}")))

    async def _run_handler(self, request: Message) -> Message:
        handler = self.handlers.get(request.name)
        limit = self._driver.core.options.calls_max
        if handler is None:
            return error_message(request.seq, NoProvider(f"the other side does not provide {request.name}"))
        if len(self._handler_tasks) > limit:
            error = LimitExceeded(f"the other side is answering {limit} calls, its limit (calls_max)", temporary=True)
            return error_message(request.seq, error)

        result = handler(Call(request, float("inf")))
        if inspect.isawaitable(result):
            result = await result

        answer = result if isinstance(result, Answer) else Answer(result)
        extras = {"metadata": answer.metadata} if answer.metadata else {}
        reply = compose(kinds.REPLY, "", answer.value, extras, answer.codec)
        reply.seq = request.seq
        return reply
