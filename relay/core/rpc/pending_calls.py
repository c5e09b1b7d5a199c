"""Pulls that wait for their reply.

    asked ──reply(more)──▶ asked ──reply──▶ done
      │ ▲ further parts of the call, as long as the last said that more follow
      │ error, cancel, deadline, caller gone, provider gone
      ▼
    done (the caller hears exactly one end; the provider of a pull that nobody waits for any more gets cancel)

A pull is known in two tables: at its caller by the caller's ``seq`` (``Session.calls``) and at its provider by ours
(``Session.pending``). Its deadline is on the hub's wheel.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs
from twisted.internet.defer import CancelledError, Deferred
from zope.interface import implementer

from relay import errors
from relay.core.hub import FORWARDED_FLAGS, FORWARDED_IN_REPLIES, error_message, too_large
from relay.interfaces import IResponder
from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Registration
    from relay.core.sessions.session import Session

ALWAYS_SMALL: Final = 1024
"""``limits.frame_bytes_max`` cannot be less: saves three looks for most answers."""
REPLY_FLAGS: Final = kinds.MORE | kinds.UNORDERED | kinds.INDEPENDENT
ASKED_FLAGS: Final = kinds.MORE | FORWARDED_FLAGS


class PendingCall(TimerEntry):
    """The base: who asked. Subclasses know who answers."""

    __slots__ = ("caller", "done", "hub", "seq")

    def __init__(self, hub: Hub, caller: Session | None, seq: int) -> None:
        self.bucket = None  # as Timed's __init__ does; a call less for each pull
        self.hub = hub
        self.caller = caller
        self.seq = seq
        self.done = False
        if caller is not None:
            caller.calls[seq] = self

    def further(self, message: Message) -> None:
        """The caller has another message with the number of this one: the next part of the call. Raises ``Conflict``
        where none was to follow."""
        raise errors.Conflict("another call with this seq waits for its answer")

    def expire(self) -> None:
        """The deadline has passed: the caller hears so, the provider is told to stop."""
        self.hub.metrics.deadlines += 1
        self.abort(errors.DeadlineExceeded())

    def answer(self, message: Message) -> None:
        """Hand a reply or an error to the caller; without ``more`` it is the end."""
        if self.done:
            return
        fields = None if message.fields is None else self.hub.forwarded(message.fields, FORWARDED_IN_REPLIES)
        if message.kind == kinds.ERROR and (fields is None or kinds.ERROR_CODE not in fields):
            fields = {**(fields or {}), kinds.ERROR_CODE: errors.APPLICATION_CODE_MIN}
        flags = message.flags & REPLY_FLAGS if message.kind == kinds.REPLY else 0
        reply = Message(message.kind, "", message.body, message.codec, flags, self.seq, fields)
        if fields is not None and self.caller is not None:
            reply = self.hub.fit(reply, self.caller)
        if flags & kinds.MORE:
            self.to_caller(reply)
            return
        self.finish()
        try:
            self.to_caller(reply)
        except errors.RelayError as error:
            # It is in no table any more: who waits has to hear of an end now.
            lost = errors.ProviderLost(f"the provider's answer cannot be sent: {error}", temporary=False)
            self.to_caller(error_message(lost, self.seq))

    def refuse(self, error: errors.RelayError) -> None:
        """The end, as an error of the node's own."""
        if not self.done:
            self.finish()
            self.hub.metrics.errors[error.label] += 1
            self.to_caller(error_message(error, self.seq))

    def abort(self, error: errors.RelayError) -> None:
        """The end, decided here: the caller gets ``error``, the provider is told that nobody waits any more."""
        if not self.done:
            self.refuse(error)
            self.stop_provider()

    def forget(self) -> None:
        """The caller's session has ended: nobody waits any more."""
        if not self.done:
            self.finish()
            self.stop_provider()

    def to_caller(self, message: Message) -> None:
        """The way back."""
        if self.caller is not None:
            self.caller.send(message)

    def finish(self) -> None:
        """Out of all tables."""
        self.done = True
        if self.bucket is not None:
            self.cancel()
        if self.caller is not None and self.caller.calls.get(self.seq) is self:
            del self.caller.calls[self.seq]

    def stop_provider(self) -> None:
        """Nobody waits for the answer any more."""

    def answers_cancel(self) -> bool:
        """Whether the provider answers what was cancelled, too."""
        return False


class RoutedCall(PendingCall):
    """A pull that another session must answer. ``index``: its number among the frames sent to the provider. ``open``:
    its name while further parts of it are to come, else ''.

    ``asked``: the question, for the next provider, as long as this one may leave it to another; ``passed``: those who
    did, and ``nodes`` without any, as bits. ``until``: its deadline, where it may go on to another node."""

    __slots__ = ("asked", "index", "nodes", "open", "passed", "provider", "provider_seq", "registration", "until")

    def __init__(
        self, hub: Hub, caller: Session | None, seq: int, provider: Session, registration: Registration | None
    ) -> None:
        # As Pending's and Timed's do; two calls less for each pull.
        self.bucket = None
        self.hub = hub
        self.caller = caller
        self.seq = seq
        self.done = False
        if caller is not None:
            caller.calls[seq] = self
        self.provider = provider
        self.provider_seq = provider.new_seq()
        self.registration = registration
        self.index = provider.sent + 1
        self.open = ""
        self.asked: Message | None = None
        provider.pending[self.provider_seq] = self
        if registration is not None:
            registration.pending += 1

    def keep(self, asked: Message, until: float) -> None:
        """Have ``asked`` for the next provider."""
        if self.caller is not None:
            self.caller.asked_bytes += len(asked.body)
        self.asked = asked
        self.passed: tuple[Session, ...] = ()
        self.nodes = 0
        self.until = until

    def let_go(self) -> None:
        """There is to be no next one."""
        if self.asked is not None and self.caller is not None:
            self.caller.asked_bytes -= len(self.asked.body)
        self.asked = None

    def hand_on(self, registration: Registration) -> None:
        """Ask another provider. Raises ``RelayError``: that one cannot be asked."""
        assert self.asked is not None
        provider = registration.session
        asked = self.hub.fit(structs.replace(self.asked), provider)
        if asked.fields is not None and kinds.METADATA in asked.fields:
            check_able(provider, asked)
        if len(provider.pending) >= self.hub.config.limits.pending_pulls_max:
            raise errors.LimitExceeded("the provider has too many unanswered calls", temporary=True)
        self._leave()
        self.provider = provider
        self.provider_seq = asked.seq = provider.new_seq()
        self.registration = registration
        self.index = provider.sent + 1
        provider.pending[self.provider_seq] = self
        registration.pending += 1
        provider.send(asked)

    def _leave(self) -> None:
        """Out of the provider's table."""
        self.provider.pending.pop(self.provider_seq, None)
        if self.registration is not None:
            self.registration.pending -= 1

    def further(self, message: Message) -> None:
        """As ``PendingCall``: to the same provider, by the same number. Its deadline stays that of the first."""
        if not self.open:
            super().further(message)
        hub = self.hub
        fields = hub.forwarded(message.fields, by=self.caller)
        sender = message.sender if self.caller is None else self.caller.sender
        flags = message.flags & ASKED_FLAGS
        part = Message(kinds.PULL, self.open, message.body, message.codec, flags, self.provider_seq, fields, sender)
        if not flags & kinds.MORE:
            self.open = ""
        self.provider.send(hub.fit(part, self.provider))

    def finish(self) -> None:
        """Out of the provider's table too."""
        # As Pending, ``cancel`` and ``_leave`` do; three calls less for each pull.
        self.done = True
        if self.bucket is not None:
            self.bucket.pop(self, None)
            self.bucket = None
        caller, registration = self.caller, self.registration
        if caller is not None and caller.calls.get(self.seq) is self:
            del caller.calls[self.seq]
        self.provider.pending.pop(self.provider_seq, None)
        if registration is not None:
            registration.pending -= 1
        if self.asked is not None:
            self.let_go()

    def stop_provider(self) -> None:
        """Tell it to stop, if it is there to be told."""
        if not self.provider.ended:
            self.provider.send(Message(kinds.CANCEL, seq=self.provider_seq))

    def answers_cancel(self) -> bool:
        """As its machine says."""
        peer = self.provider.peer
        return peer is not None and peer.machine is not None and peer.machine.answers_cancel


class NodeCall(RoutedCall):
    """A pull that code in this node asked: the reply fires ``deferred``; cancelling that takes the pull back."""

    __slots__ = ("deferred",)

    def __init__(self, hub: Hub, provider: Session) -> None:
        super().__init__(hub, None, 0, provider, None)
        self.deferred: Deferred[Message] = Deferred(lambda _: self.forget())

    def to_caller(self, message: Message) -> None:
        """The final reply is the result; progressive ones before it are dropped."""
        if message.kind == kinds.REPLY:
            if not message.flags & kinds.MORE:
                self.deferred.callback(message)
        else:
            self.deferred.errback(error_of(message))

    def forget(self) -> None:
        """Nobody waits any more."""
        was_done = self.done
        super().forget()
        if not was_done and not self.deferred.called:
            self.deferred.errback(CancelledError())


@implementer(IResponder)
class HandlerCall(PendingCall):
    """A pull that a handler in this node answers. It is in no table until ``wait``, as most are answered before."""

    __slots__ = ("on_cancel", "size")

    caller: Session

    def __init__(self, hub: Hub, caller: Session, seq: int) -> None:
        # As Pending's and Timed's do; two calls less for each pull.
        self.bucket = None
        self.hub = hub
        self.caller = caller
        self.seq = seq
        self.done = False
        self.on_cancel: Callable[[], None] | None = None

    def wait(self, deadline_s: float, size: int = 0) -> None:
        """The handler has returned without an answer: the caller may cancel, and time may run out. ``size``: of the
        body, which the handler holds until then."""
        if self.caller.ended:
            self.forget()  # by the handler itself, before this was in the session's table
        else:
            self.caller.calls[self.seq] = self
            self.size = size
            self.caller.asked_bytes += size
            self.hub.wheel.add(self, deadline_s)

    def reply(self, body: bytes, codec: int, more: bool = False, fields: Fields | None = None) -> None:
        """An answer of the handler. Raises ``LimitExceeded`` or ``ValueError`` for one that cannot be sent: the caller
        still waits then."""
        if self.done:
            return
        if len(body) > ALWAYS_SMALL and len(body) > self.hub.config.limits.frame_bytes_max:
            raise too_large(body, self.hub.config.limits.frame_bytes_max, "unknown")
        try:
            self.caller.send(Message(kinds.REPLY, "", body, codec, kinds.MORE if more else 0, self.seq, fields))
        except errors.RelayError as error:
            raise ValueError(f"the reply cannot be sent: {error}") from error
        if more:
            return
        # Fast path: answered before ``wait``.
        if self.bucket is None:
            self.done = True
        else:
            self.finish()

    def finish(self) -> None:
        """Out of the caller's table, where it is only after ``wait``."""
        if self.caller.calls.get(self.seq) is self:
            self.caller.asked_bytes -= self.size
        super().finish()

    def fail(self, error: errors.RelayError) -> None:
        """The handler's error."""
        self.refuse(error)

    def stop_provider(self) -> None:
        """Cancel the handler."""
        if self.on_cancel is not None:
            self.on_cancel()


def may_decline(provider: Session) -> bool:
    """Whether the client of ``provider`` may leave a pull to another provider."""
    peer = provider.peer
    return peer is not None and peer.machine is not None and peer.machine.declines


def check_able(provider: Session, message: Message) -> None:
    """Raises ``Unsupported`` when the client of ``provider`` cannot answer a pull like ``message``."""
    peer = provider.peer
    machine = None if peer is None else peer.machine
    why = machine.unable(message) if machine is not None else message.flags & kinds.MORE and "takes a call as a whole"
    if why:
        raise errors.Unsupported(f"the provider of {message.name} {why}")


def error_of(message: Message) -> errors.RelayError:
    """The error that a frame reports."""
    text: Any = message.body.decode("utf-8", "replace")
    data: object = None
    if message.codec == kinds.JSON:
        from relay.wire.handshake import ErrorDetail, read

        try:
            detail = read(message, ErrorDetail)
            text, data = detail.message, detail.data
        except errors.BadBody:
            pass  # shown as the text that it is
    return errors.from_wire(
        message.get(kinds.ERROR_CODE, errors.InternalError.code),
        text,
        temporary=bool(message.get(kinds.TEMPORARY)),
        outcome=message.get(kinds.OUTCOME, "unknown"),
        data=data,
    )
