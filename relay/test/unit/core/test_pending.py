"""Tests for tracking pending calls to the node's own handlers (``relay.core.rpc.pending_calls``)."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from relay import errors
from relay.config import Config, Limits
from relay.config.auth import Permit
from relay.core.rpc import procedures
from relay.core.rpc.pending_calls import HandlerCall, PendingCall
from relay.interfaces import ILocalProvider
from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.message import Fields, Message
from relay.wire.runs import alone


class ReferenceCall(HandlerCall):
    """The reference implementation, which tracks every call from its start to its answer."""

    def __init__(self, hub: Any, caller: Any, seq: int) -> None:
        super().__init__(hub, caller, seq)
        caller.outgoing_calls[seq] = self
        self.size = 0
        hub.wheel.add(self, hub.config.limits.deadline_s_default)

    def wait(self, deadline_s: float, size: int = 0, name: str = "") -> None:
        """Do nothing, because the call is tracked from the start."""

    def reply(self, body: bytes, codec: int, more: bool = False, fields: Fields | None = None) -> None:
        flags = kinds.MORE if more else 0
        self.forward_reply(alone(Message(kinds.REPLY, "", body, codec, flags, 0, fields)))


@implementer(ILocalProvider)
class ScriptedHandler:
    """A handler that runs the call's body as a script.

    The letters are "m" (partial reply), "r" (reply), "f" (fail), "e" (end the session) and "w" (wait for ``then``).
    """

    def __init__(self, core: Core) -> None:
        self.core = core
        self.waiting: list[tuple[Any, Any, str]] = []
        self.cancelled = 0

    def pull(self, session: Any, message: Message, answer: Any) -> None:
        self._run_script(session, answer, message.body.decode())

    def push(self, session: Any, message: Message) -> None:
        pass

    def _cancel(self) -> None:
        self.cancelled += 1

    def _run_script(self, session: Any, answer: Any, script: str) -> None:
        for position, letter in enumerate(script):
            if letter == "m":
                answer.reply(b"more", kinds.RAW, more=True)
            elif letter == "r":
                answer.reply(b"reply", kinds.RAW)
            elif letter == "f":
                answer.fail(errors.Refused("no"))
            elif letter == "e":
                self.core.sessions.close(session, kinds.NORMAL, "")
            else:
                self.waiting.append((session, answer, script[position + 1 :]))
                answer.on_cancel = self._cancel
                if answer.done:
                    self._cancel()
                return

    def then(self) -> None:
        """Continue the scripts that are waiting."""
        waiting, self.waiting = self.waiting, []
        for continuation in waiting:
            self._run_script(*continuation)


def transcript(script: str, later: list[str], pull: type[HandlerCall], case: SynchronousTestCase) -> list[object]:
    """Run a script, and return what the caller received and what state remains."""
    core = Core(Config(limits=Limits(deadline_s_default=0.2)))
    handler = ScriptedHandler(core)
    core.hub.local_providers["do"] = handler
    ann: FakeClient = core.connect("ann")
    session = ann.connection.session
    before = len(core.hub.wheel)
    case.patch(procedures, "HandlerCall", pull)

    seq = ann.send(kinds.PULL, "do", script.encode())
    for step in later:
        if step == "then":
            handler.then()
        elif step == "cancel":
            if ann.peer.closed is None:
                ann.send(kinds.CANCEL, seq=seq)
        else:
            core.pass_time(core.config.limits.deadline_s_default + 0.1)

    left: list[PendingCall] = list(session.outgoing_calls.values())
    return [
        [(message.kind, message.body, message.flags, message.seq, message.fields) for message in ann.inbox],
        [type(call).__name__ for call in left] and "waits",
        handler.cancelled,
        session.ended,
        len(core.hub.wheel) - before if not session.ended and left else "-",
    ]


class PendingCallTests(SynchronousTestCase):
    @given(st.text("mrfew", max_size=5), st.lists(st.sampled_from(["then", "cancel", "late"]), max_size=4))
    def test_results_match_reference(self, script: str, later: list[str]) -> None:
        fast = transcript(script, later, HandlerCall, self)
        self.assertEqual(fast, transcript(script, later, ReferenceCall, self))

    @given(
        st.lists(
            st.tuples(
                st.sampled_from(["do", "do.not", "nobody", "$do", "a..b", "", "x" * 255]),
                st.integers(0, 2),
                st.sampled_from(["r", "w", "f", "mr"]),
            ),
            max_size=5,
        )
    )
    def test_pulls_of_handlers_as_any_other(self, pulls: list[tuple[str, int, str]]) -> None:
        """The shortcut for calls without fields behaves like the general path."""
        outcomes = []
        variants: tuple[Fields | None, ...] = (None, {})
        for fields in variants:
            core = Core(Config(limits=Limits(pending_pulls_max=2)), Permit(call=("do", "nobody", "$do")))
            core.hub.local_providers.update(dict.fromkeys(["do", "do.not"], ScriptedHandler(core)))
            ann = core.connect("ann")
            for name, seq, script in pulls:
                ann.connection.receive(Message(kinds.PULL, name, script.encode(), kinds.RAW, 0, seq, fields))
            outcomes.append(
                [(message.kind, message.seq, message.body, message.flags, message.fields) for message in ann.inbox]
            )
        self.assertEqual(outcomes[0], outcomes[1])

    def test_nothing_is_kept_of_an_answer_at_once(self) -> None:
        core = Core()
        handler = ScriptedHandler(core)
        core.hub.local_providers["do"] = handler
        ann = core.connect("ann")
        before = len(core.hub.wheel)
        ann.send(kinds.PULL, "do", b"r")
        self.assertEqual((ann.connection.session.outgoing_calls, len(core.hub.wheel)), ({}, before))

    def test_a_handler_that_ends_its_caller_is_cancelled(self) -> None:
        core = Core()
        handler = ScriptedHandler(core)
        core.hub.local_providers["do"] = handler
        ann = core.connect("ann")
        session = ann.connection.session
        ann.send(kinds.PULL, "do", b"ew")
        self.assertEqual((handler.cancelled, session.outgoing_calls, session.ended), (1, {}, True))

    def test_what_handlers_hold_is_bounded(self):
        core = Core(Config(limits=Limits(pending_bytes_max=10)))
        handler = ScriptedHandler(core)
        core.hub.local_providers["do"] = handler
        ann = core.connect("ann")
        for _ in range(3):
            ann.send(kinds.PULL, "do", b"wr", codec=kinds.TEXT)
        ann.send(kinds.PULL, "do", b"wwwr", codec=kinds.TEXT)
        self.assertEqual(ann.receive(), [])

        refused = ann.reply_to(ann.send(kinds.PULL, "do", b"r"))
        self.assertEqual(
            (refused.get(kinds.ERROR_CODE), refused.get(kinds.TEMPORARY)), (errors.LimitExceeded.code, True)
        )

        handler.then()
        self.assertEqual(ann.reply_to(ann.send(kinds.PULL, "do", b"r")).body, b"reply")
        core.pass_time(core.config.limits.deadline_s_default + 1)
        self.assertEqual(ann.connection.session.pending_call_bytes, 0)
