"""Tests for registering procedures and for routing calls, replies and pushes (``relay.core.rpc``)."""

from __future__ import annotations

from collections import Counter
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay import errors
from relay.config import Config, Limits
from relay.config.auth import Auth, Permit, Procedures
from relay.core.auth.dynamic import ProcedureAuthorizer
from relay.interfaces import ILocalProvider, INode, IResponder
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.procedures import error_code_of, receive_call
from relay.wire import kinds
from relay.wire.contracts import DISCLOSE
from relay.wire.filters import wrap
from relay.wire.message import Message


class CallTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.ann, self.bob = self.core.connect("ann"), self.core.connect("bob")
        self.bob.send(kinds.REGISTER, "add")
        self.bob.receive()

    def test_call_reaches_provider_and_reply_returns(self):
        seq = self.ann.send(kinds.PULL, "add", [1, 2], ordering_key="k", metadata={"a": "b"})
        pull = receive_call(self.bob)
        self.assertEqual((pull.name, pull.body, pull.codec), ("add", b"[1,2]", kinds.JSON))
        self.assertEqual(pull.get(kinds.FROM_USER), "ann")
        self.assertEqual(pull.get(kinds.METADATA), {"a": "b"})

        self.bob.send(kinds.REPLY, "", 3, seq=pull.seq, metadata={"c": "d"})
        reply = self.ann.reply_to(seq)
        self.assertEqual((reply.body, reply.get(kinds.METADATA)), (b"3", {"c": "d"}))

        self.bob.send(kinds.REPLY, "", 4, seq=pull.seq)
        self.assertEqual(self.core.hub.metrics.orphan_replies, 1)
        self.assertEqual(len(self.ann.receive()), 1)

    def test_unsupported_reply_fails_only_its_own_call(self):
        seq = self.ann.send(kinds.PULL, "add")
        pull = receive_call(self.bob)
        self.bob.connection.receive(Message(kinds.REPLY, seq=pull.seq, fields={kinds.REFUSE: "unknown field"}))
        self.assertEqual([error.seq for error in self.bob.receive(kinds.ERROR)], [0])
        self.assertEqual(self.ann.reply_to(seq).get(kinds.ERROR_CODE), errors.ProviderLost.code)

    def test_reply_that_a_hook_refuses_fails_no_request_of_the_provider(self):
        def refuse(session, message):
            raise errors.Denied()

        self.ann.send(kinds.PULL, "add")
        self.core.hub.hooks.before_message = refuse
        self.bob.send(kinds.REPLY, seq=receive_call(self.bob).seq)
        self.assertEqual([error.seq for error in self.bob.receive(kinds.ERROR)], [0])

    def test_progressive_replies_arrive_in_order(self):
        seq = self.ann.send(kinds.PULL, "add")
        pull = receive_call(self.bob)
        for number in range(3):
            self.bob.send(kinds.REPLY, "", number, seq=pull.seq, flags=kinds.MORE)
        self.bob.send(kinds.REPLY, "", 3, seq=pull.seq)
        self.bob.send(kinds.REPLY, "", 4, seq=pull.seq)
        got = self.ann.receive()
        self.assertEqual(
            [(message.seq, message.body, message.flags) for message in got],
            [(seq, b"%d" % n, kinds.MORE if n < 3 else 0) for n in range(4)],
        )

    def test_provider_error_keeps_code_and_data(self):
        seq = self.ann.send(kinds.PULL, "add")
        self.bob.send(
            kinds.ERROR,
            "",
            {"message": "no", "data": 7},
            seq=receive_call(self.bob).seq,
            error=1234,
            outcome="not_done",
            temporary=True,
        )
        error = self.ann.reply_to(seq)
        self.assertEqual(
            (error_code_of(error), error.get(kinds.OUTCOME), error.get(kinds.TEMPORARY)), (1234, "not_done", True)
        )

        seq = self.ann.send(kinds.PULL, "add")
        self.bob.send(kinds.ERROR, "", b"x", seq=receive_call(self.bob).seq)
        self.assertEqual(error_code_of(self.ann.reply_to(seq)), errors.ApplicationError.code)

    def test_timeout_fails_call_and_cancels_provider(self):
        seq = self.ann.send(kinds.PULL, "add", deadline_ms=1000)
        pull = receive_call(self.bob)
        self.core.pass_time(0.9)
        self.assertEqual(self.ann.receive(), [])

        self.core.pass_time(0.3)
        error = self.ann.reply_to(seq)
        self.assertEqual((error_code_of(error), error.get(kinds.OUTCOME)), (errors.DeadlineExceeded.code, "unknown"))
        self.assertEqual([(message.kind, message.seq) for message in self.bob.receive()], [(kinds.CANCEL, pull.seq)])
        self.assertEqual(len(self.core.hub.wheel), 2)  # the heartbeats of two connections

    def test_cancel_reaches_both_ends(self):
        seq = self.ann.send(kinds.PULL, "add")
        pull = receive_call(self.bob)
        self.ann.send(kinds.CANCEL, seq=seq)
        self.ann.send(kinds.CANCEL, seq=seq)
        self.assertEqual([error_code_of(message) for message in self.ann.receive()], [errors.Cancelled.code])
        self.assertEqual([(message.kind, message.seq) for message in self.bob.receive()], [(kinds.CANCEL, pull.seq)])

    def test_leaving_caller_cancels_call(self):
        self.ann.send(kinds.PULL, "add")
        pull = receive_call(self.bob)
        self.ann.disconnect()
        self.assertEqual([(message.kind, message.seq) for message in self.bob.receive()], [(kinds.CANCEL, pull.seq)])
        self.bob.send(kinds.REPLY, "", 1, seq=pull.seq)
        self.assertEqual(self.bob.receive(), [])

    def test_leaving_provider_fails_call(self):
        """The outcome is "unknown" for a call that was sent, and "not_done" for one that was still queued."""
        sent = self.ann.send(kinds.PULL, "add")
        unsent = self.ann.send(kinds.PULL, "add")
        self.bob.peer.held = 1
        self.bob.disconnect()
        first, second = self.ann.reply_to(sent), self.ann.reply_to(unsent)
        self.assertEqual((error_code_of(first), first.get(kinds.OUTCOME)), (errors.ProviderLost.code, "unknown"))
        self.assertEqual((error_code_of(second), second.get(kinds.OUTCOME)), (errors.NoProvider.code, "not_done"))
        self.assertEqual(error_code_of(self.ann.reply_to(self.ann.send(kinds.PULL, "add"))), errors.NoProvider.code)

    def test_connected_session_is_preferred_to_disconnected(self):
        away = self.core.connect("eve", features=["resume"])
        away.disconnect()
        seq = self.ann.send(kinds.PULL, "q", user="eve", deadline_ms=100_000)
        self.assertEqual(self.ann.receive(), [])

        connected = self.core.connect("eve")
        newer = self.core.connect("eve", features=["resume"])
        newer.disconnect()
        self.ann.send(kinds.PULL, "q", user="eve")
        self.assertEqual(len(connected.receive(kinds.PULL)), 1)

        self.core.pass_time(31)
        error = next(message for message in self.ann.receive() if message.seq == seq)
        self.assertEqual((error_code_of(error), error.get(kinds.OUTCOME)), (errors.NoProvider.code, "not_done"))

    def test_a_provider_that_is_thrown_out(self):
        """A kicked provider may already have executed the call."""
        seq = self.ann.send(kinds.PULL, "add")
        session = next(session for session in self.core.hub.sessions.values() if session.user == "bob")
        self.core.sessions.close(session, kinds.KICKED)
        self.assertEqual(self.ann.reply_to(seq).get(kinds.OUTCOME), "unknown")

    def test_invalid_calls_are_refused(self):
        core = Core(Config(limits=Limits(pending_pulls_max=2)), Permit(call=("ok",), register=("**",)))
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.REGISTER, "ok")
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PULL, "other"))), errors.Denied.code)
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PULL, "ok", seq=0))), errors.BadBody.code)
        first = ann.send(kinds.PULL, "ok")
        ann.send(kinds.PULL, "ok", seq=first)
        self.assertEqual(error_code_of(ann.reply_to(first)), errors.Conflict.code)
        ann.send(kinds.PULL, "ok")
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PULL, "ok"))), errors.LimitExceeded.code)

    def test_a_client_is_asked_directly(self):
        phone = self.core.connect("bob", device="phone")
        session = next(session for session in self.core.hub.sessions.values() if session.device == "phone")
        for target in ({"user": "bob"}, {"user": "bob", "device": "phone"}, {"session": session.id}):
            seq = self.ann.send(kinds.PULL, "how.are.you", **target)
            pull = receive_call(phone)
            phone.send(kinds.REPLY, "", b"fine", seq=pull.seq)
            self.assertEqual(self.ann.reply_to(seq).body, b"fine")
        self.assertEqual(
            error_code_of(self.ann.reply_to(self.ann.send(kinds.PULL, "x", user="nobody"))), errors.NoReceiver.code
        )


class RegistrationTests(SynchronousTestCase):
    def share(self, policy: str, count: int = 3, **options: Any) -> tuple[Core, FakeClient, list[FakeClient]]:
        """Return a core, a caller, and providers that share ``job`` under ``policy``."""
        core = Core()
        providers = [core.connect(f"p{number}") for number in range(count)]
        for number, guest in enumerate(providers):
            weight = options.get("weights", [1] * count)[number]
            seq = guest.send(kinds.REGISTER, "job", {"policy": policy, "weight": weight})
            assert guest.reply_to(seq).kind == kinds.REPLY
            guest.receive()
        return core, core.connect("ann"), providers

    def load(
        self, caller: FakeClient, providers: list[FakeClient], pulls: int, answer: bool = True, **fields: str
    ) -> list[int]:
        """Make calls, and return how many each provider received."""
        counts = [0] * len(providers)
        for _ in range(pulls):
            caller.send(kinds.PULL, "job", **fields)
            for number, guest in enumerate(providers):
                for pull in guest.receive(kinds.PULL):
                    counts[number] += 1
                    if answer:
                        guest.send(kinds.REPLY, "", b"", seq=pull.seq)
        return counts

    def test_each_policy_distributes_calls_as_documented(self):
        for policy, weights, expected in (
            ("round_robin", [1, 1, 1], [20, 20, 20]),
            ("weighted", [1, 2, 3], [10, 20, 30]),
            ("least_pending", [1, 1, 1], [20, 20, 20]),
        ):
            _, ann, providers = self.share(policy, weights=weights)
            self.assertEqual(self.load(ann, providers, 60, answer=policy != "least_pending"), expected, policy)
        _, ann, providers = self.share("random")
        self.assertTrue(all(self.load(ann, providers, 60)))

    def test_ordering_key_sticks_to_one_provider(self):
        _, ann, providers = self.share("sticky")
        provider_by_key = {}
        for key in map(str, range(30)):
            counts = self.load(ann, providers, 3, ordering_key=key)
            self.assertEqual(sorted(counts), [0, 0, 3])
            provider_by_key[key] = counts.index(3)
        self.assertEqual(len(Counter(provider_by_key.values())), 3)

        providers[0].disconnect()
        for key, number in provider_by_key.items():
            if number != 0:
                self.assertEqual(self.load(ann, providers[1:], 1, ordering_key=key)[number - 1], 1)

    def test_one_that_leaves_gets_nothing_more(self):
        core = Core()
        ann, eve = core.connect("ann"), core.connect("eve")
        bob = core.connect("bob", features=["resume"])
        for guest in (bob, eve):
            guest.send(kinds.REGISTER, "job", {"policy": "round_robin"})
            guest.receive()
        bob.disconnect()
        self.assertEqual(self.load(ann, [eve], 10), [10])

    def test_conflicting_registrations_are_refused(self):
        core = Core()
        ann, bob = core.connect("ann"), core.connect("bob")
        ann.send(kinds.REGISTER, "one")
        ann.send(kinds.REGISTER, "many", {"policy": "random"})
        for guest, name, options, expected in (
            (bob, "one", {}, errors.Conflict.code),
            (bob, "many", {"policy": "sticky"}, errors.Conflict.code),
            (ann, "many", {"policy": "random"}, errors.Conflict.code),
            (bob, "x", {"policy": "guess"}, errors.BadBody.code),
            (bob, "x", {"weight": 0}, errors.BadBody.code),
            (bob, "$x", {}, errors.Denied.code),
            (bob, "", {}, errors.BadName.code),
        ):
            self.assertEqual(
                error_code_of(guest.reply_to(guest.send(kinds.REGISTER, name, options))), expected, (name, options)
            )

        ann.send(kinds.UNREGISTER, "one")
        self.assertIsNone(error_code_of(bob.reply_to(bob.send(kinds.REGISTER, "one"))))
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.UNREGISTER, "one"))), errors.NotFound.code)

    def test_registration_over_limit_is_refused(self):
        core = Core(Config(limits=Limits(registrations_max=1)))
        ann = core.connect("ann")
        ann.send(kinds.REGISTER, "a")
        self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.REGISTER, "b"))), errors.LimitExceeded.code)

    def test_pattern_registrations_are_limited(self):
        ann = Core(Config(limits=Limits(patterns_max=2))).connect("ann")
        for kind, name, expected in (
            (kinds.REGISTER, "a.*", None),
            (kinds.REGISTER, "b.**", None),
            (kinds.REGISTER, "plain", None),
            (kinds.REGISTER, "c.*", errors.LimitExceeded.code),
            (kinds.UNREGISTER, "plain", None),
            (kinds.REGISTER, "c.*", errors.LimitExceeded.code),
            (kinds.UNREGISTER, "a.*", None),
            (kinds.REGISTER, "c.*", None),
            (kinds.REGISTER, "a.*", errors.LimitExceeded.code),
        ):
            self.assertEqual(error_code_of(ann.reply_to(ann.send(kind, name))), expected, (kind, name))

    def test_most_specific_registration_wins(self):
        core = Core()
        ann = core.connect("ann")
        names = ("a.b", "a.*", "*.*", "**")
        guests = {name: core.connect(name) for name in names}
        for name, guest in guests.items():
            guest.send(kinds.REGISTER, name)
            guest.receive()
        for wanted, expected in (("a.b", "a.b"), ("a.c", "a.*"), ("b.c", "*.*"), ("z", "**")):
            ann.send(kinds.PULL, wanted)
            self.assertEqual([name for name in names if guests[name].receive(kinds.PULL)], [expected])


@implementer(ILocalProvider)
class UpperCaseHandler:
    """A handler that replies in upper case, leaves "wait" unanswered, and rejects the push "bad"."""

    def __init__(self) -> None:
        self.waiting: list[Any] = []
        self.pushed: list[bytes] = []

    def pull(self, session: Any, message: Message, answer: Any) -> None:
        if message.body == b"wait":
            self.waiting.append(answer)
        else:
            answer.reply(message.body.upper(), message.codec)

    def push(self, session: Any, message: Message) -> None:
        if message.body == b"bad":
            raise errors.Refused("bad")
        self.pushed.append(message.body)


class LocalTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.upper = UpperCaseHandler()
        self.core.hub.local_providers["upper"] = self.upper
        self.ann = self.core.connect("ann")

    def test_handler_receives_calls_and_pushes(self):
        self.assertEqual(self.ann.reply_to(self.ann.send(kinds.PULL, "upper", b"hi")).body, b"HI")
        reply = self.ann.reply_to(self.ann.send(kinds.PUSH, "upper", b"x"))
        self.assertEqual(reply.fields, {kinds.ADDRESSED: 1, kinds.REACHED: 1})
        self.assertEqual(
            error_code_of(self.ann.reply_to(self.ann.send(kinds.PUSH, "upper", b"bad"))), errors.Refused.code
        )
        self.assertEqual(self.upper.pushed, [b"x"])
        self.assertEqual(error_code_of(self.ann.reply_to(self.ann.send(kinds.REGISTER, "upper"))), errors.Conflict.code)

    def test_handlers_refuse_streamed_calls(self):
        self.core.hub.system_procedure_guards["$own"] = lambda session, name: None
        self.core.hub.local_providers["$own.upper"] = self.upper
        for name in ("upper", "$own.upper"):
            answer = self.ann.reply_to(self.ann.send(kinds.PULL, name, b"hi", flags=kinds.MORE))
            self.assertEqual(error_code_of(answer), errors.Unsupported.code)

    def test_reply_after_cancel_is_dropped(self):
        seq = self.ann.send(kinds.PULL, "upper", b"wait")
        (answer,) = self.upper.waiting
        self.assertTrue(verifyObject(IResponder, answer))
        cancellations: list[int] = []
        answer.on_cancel = lambda: cancellations.append(1)
        self.ann.send(kinds.CANCEL, seq=seq)
        answer.reply(b"late", 0)
        answer.fail(errors.Refused())
        self.assertEqual((cancellations, answer.done), ([1], True))
        self.assertEqual([error_code_of(message) for message in self.ann.receive()], [errors.Cancelled.code])

    def test_slow_handler_is_cancelled_at_deadline(self):
        seq = self.ann.send(kinds.PULL, "upper", b"wait", deadline_ms=1000)
        (answer,) = self.upper.waiting
        cancellations: list[int] = []
        answer.on_cancel = lambda: cancellations.append(1)
        self.core.pass_time(0.9)
        self.assertEqual((self.ann.receive(), cancellations), ([], []))
        self.core.pass_time(0.3)
        self.assertEqual((error_code_of(self.ann.reply_to(seq)), cancellations), (errors.DeadlineExceeded.code, [1]))

    def test_an_answer_at_once_leaves_no_deadline(self):
        before = len(self.core.hub.wheel)
        self.ann.reply_to(self.ann.send(kinds.PULL, "upper", b"hi"))
        self.assertEqual(len(self.core.hub.wheel), before)

    def test_handler_gets_unfiltered_body_and_valid_metadata(self):
        wrapped = wrap(b"hi", [kinds.GZIP])
        for kind in (kinds.PULL, kinds.PUSH):
            self.assertIsNone(
                error_code_of(self.ann.reply_to(self.ann.send(kind, "upper", wrapped, filters=(kinds.GZIP,))))
            )
            self.assertEqual(
                error_code_of(self.ann.reply_to(self.ann.send(kind, "upper", b"x", filters=(kinds.GZIP,)))),
                errors.FilterError.code,
            )
            self.assertEqual(
                error_code_of(self.ann.reply_to(self.ann.send(kind, "upper", b"x", metadata={"relay.a": ""}))),
                errors.BadBody.code,
            )
        self.assertEqual(self.upper.pushed, [b"hi"])

    def test_fallback_handler_gets_unknown_names(self):
        self.core.hub.fallback_provider = self.upper
        self.assertEqual(self.ann.reply_to(self.ann.send(kinds.PULL, "anything", b"x")).body, b"X")


class PushTests(SynchronousTestCase):
    def test_push_reaches_its_target_and_reports_count(self):
        core = Core()
        ann = core.connect("ann")
        phone = core.connect("bob", device="phone")
        laptop = core.connect("bob", device="laptop")
        laptop.send(kinds.REGISTER, "job")
        laptop.receive()
        session = next(session.id for session in core.hub.sessions.values() if session.device == "phone")

        for target, phones, laptops in (
            ({"user": "bob"}, 1, 1),
            ({"user": "bob", "device": "phone"}, 1, 0),
            ({"session": session}, 1, 0),
            ({"procedure": "job"}, 0, 1),
        ):
            reply = ann.reply_to(ann.send(kinds.PUSH, "note", b"x", **target))
            total = phones + laptops
            self.assertEqual(reply.fields, {kinds.ADDRESSED: total, kinds.REACHED: total}, target)
            got = [len(guest.receive(kinds.PUSH)) for guest in (phone, laptop)]
            self.assertEqual(got, [phones, laptops], target)

        reply = ann.reply_to(ann.send(kinds.PUSH, "note", b"x", all=True, flags=kinds.NO_ECHO))
        self.assertEqual(reply.fields, {kinds.ADDRESSED: 3, kinds.REACHED: 2})
        self.assertEqual([message.name for message in phone.receive(kinds.PUSH)], ["note"])

    def test_denied_or_undeliverable_push_is_refused(self):
        core = Core(permit=Permit(push=("bob", "{user}"), broadcast=("news",)))
        ann = core.connect("ann")
        core.connect("eve")
        for target, expected in (
            ({"user": "eve"}, errors.Denied.code),
            ({"user": "bob"}, errors.NoReceiver.code),
            ({"session": "s-2"}, errors.Denied.code),
            ({"all": True}, errors.Denied.code),
            ({"procedure": "x"}, errors.Denied.code),
        ):
            self.assertEqual(error_code_of(ann.reply_to(ann.send(kinds.PUSH, "note", b"", **target))), expected, target)
        self.assertIsNone(error_code_of(ann.reply_to(ann.send(kinds.PUSH, "news", b"", all=True))))
        self.assertIsNone(error_code_of(ann.reply_to(ann.send(kinds.PUSH, "note", b"", user="ann"))))

    def test_route_must_be_valid_name(self):
        core = Core()
        ann = core.connect("ann")
        for kind in (kinds.PUSH, kinds.PULL):
            for target in ({}, {"user": "ann"}, {"procedure": "p"}):
                for name, expected in (
                    ("$relay.kick", errors.Denied.code),
                    ("a\nb", errors.BadName.code),
                    ("a.*", errors.BadName.code),
                ):
                    self.assertEqual(
                        error_code_of(ann.reply_to(ann.send(kind, name, b"", **target))), expected, (name, target)
                    )
            self.assertEqual(error_code_of(ann.reply_to(ann.send(kind, "n", b"", procedure="$p"))), errors.Denied.code)

    def test_no_echo_to_oneself(self):
        core = Core()
        one, two = core.connect("ann"), core.connect("ann")
        one.send(kinds.PUSH, "n", b"", user="ann", flags=kinds.NO_ECHO)
        self.assertEqual((len(one.receive(kinds.PUSH)), len(two.receive(kinds.PUSH))), (0, 1))

    def test_unknown_kind_is_unsupported(self):
        core = Core()
        ann = core.connect("ann")
        for kind in (kinds.LINK_KIND_MIN, 200):
            self.assertEqual(error_code_of(ann.reply_to(ann.send(kind, "x"))), errors.Unsupported.code)
            ann.receive()
            ann.send(kind, "x", seq=0)
            self.assertEqual(ann.receive(), [])
        seq = ann.send(kinds.PUBLISH, "x", b"")
        self.assertIsNone(error_code_of(ann.reply_to(seq)))


class NodeApiTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.ann = self.core.connect("ann")
        (self.session,) = self.core.hub.sessions.values()

    def test_node_provides_its_interface(self):
        self.assertTrue(verifyObject(INode, self.core.node))

    def test_call_result_error_timeout_and_cancel(self):
        waiting = self.core.node.pull_session(self.session, Message(kinds.PULL, "q"), None)
        self.ann.send(kinds.REPLY, "", b"yes", seq=receive_call(self.ann).seq)
        self.assertEqual(self.successResultOf(waiting).body, b"yes")

        waiting = self.core.node.pull_session(self.session, Message(kinds.PULL, "q"), None)
        self.ann.send(kinds.ERROR, "", b"no", seq=receive_call(self.ann).seq, error=errors.Denied.code)
        self.failureResultOf(waiting, errors.Denied)

        waiting = self.core.node.pull_session(self.session, Message(kinds.PULL, "q"), 0.5)
        self.core.pass_time(1)
        self.failureResultOf(waiting, errors.DeadlineExceeded)

        self.ann.receive()
        waiting = self.core.node.pull_session(self.session, Message(kinds.PULL, "q"), None)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.assertEqual([message.kind for message in self.ann.receive()], [kinds.PULL, kinds.CANCEL])

        waiting = self.core.node.pull_session(self.session, Message(kinds.PULL, "q"), None)
        self.ann.disconnect()
        self.failureResultOf(waiting, errors.ProviderLost)
        with self.assertRaises(errors.NoReceiver):
            self.core.node.pull_session(self.session, Message(kinds.PULL, "q"), None)

    def test_node_can_push_publish_and_bind(self):
        self.ann.send(kinds.SUBSCRIBE, "c")
        self.ann.receive()
        self.assertEqual(self.core.node.publish("default", Message(kinds.PUBLISH, "c", b"1")), 1)
        self.assertEqual(self.core.node.publish("other", Message(kinds.PUBLISH, "c", b"1")), 0)
        self.assertEqual(self.core.node.push_user("default", "ann", "", Message(kinds.PUSH, "n", b"2")), (1, 1))
        self.core.node.push_session(self.session, Message(kinds.PUSH, "n", b"3"))
        self.assertEqual([message.body for message in self.ann.receive()], [b"1", b"2", b"3"])

        self.core.node.bind(self.session, "eve")
        self.assertEqual(self.core.node.push_user("default", "ann", "", Message(kinds.PUSH, "n")), (0, 0))
        self.assertEqual(self.core.node.push_user("default", "eve", "", Message(kinds.PUSH, "n")), (1, 1))

    def test_node_adds_sessions_and_users_as_members(self):
        node = self.core.node
        node.subscribe(self.session, "a", "host")
        node.subscribe_user("default", "ann", "b.*", "guest")
        self.assertEqual(
            {name: subscription.options.role for name, subscription in self.session.subscriptions.items()},
            {"a": "host", "b.*": "guest"},
        )

        later = FakeClient(self.core)
        self.assertEqual(later.hello(user="ann").subscriptions, ("b.*",))
        node.bind(self.session, "eve")
        self.assertEqual(list(self.session.subscriptions), ["a"])
        self.assertEqual(node.publish("default", Message(kinds.PUBLISH, "b.1")), 1)

        self.assertTrue(node.unsubscribe_user("default", "ann", "b.*"))
        self.assertFalse(node.unsubscribe_user("default", "ann", "b.*"))
        self.assertTrue(node.unsubscribe(self.session, "a"))
        self.assertEqual(node.publish("default", Message(kinds.PUBLISH, "b.1")), 0)
        self.assertEqual(self.core.hub.realms["default"].channels, {})

    def test_memberships_are_bounded(self):
        node = Core(Config(limits=Limits(memberships_max=1))).node
        node.subscribe_user("default", "ann", "a")
        node.subscribe_user("default", "ann", "a", "host")
        with self.assertRaises(errors.LimitExceeded):
            node.subscribe_user("default", "bob", "a")
        node.unsubscribe_user("default", "ann", "a")
        node.subscribe_user("default", "bob", "a")


class AuthorizerProcedureTests(SynchronousTestCase):
    """The procedures in ``auth.procedures`` see credentials and grant access, so they need extra protection."""

    def test_deciding_procedures_need_explicit_permission(self):
        procedures = Procedures(authenticator="com.example.authenticate", authorizer="com.example.authorize")
        core = Core(Config(auth=Auth(procedures=procedures)))
        ann = core.connect("ann")
        for name, allowed in (
            ("com.example.authenticate", False),
            ("com.example.authorize", False),
            ("com.example.*", False),
            ("**", False),
            ("com.example.other", True),
            ("com.*", True),
        ):
            answer = ann.reply_to(ann.send(kinds.REGISTER, name))
            self.assertEqual(error_code_of(answer), None if allowed else errors.Denied.code, name)

        core.permit = Permit(register=("**", "com.example.authenticate"))
        named = core.connect("backend")
        self.assertIsNone(error_code_of(named.reply_to(named.send(kinds.REGISTER, "com.example.authenticate"))))

    def test_authorizer_is_asked_about_actual_action(self):
        procedures = Procedures(authorizer="com.example.authorize", authorized_roles=("user",))
        core = Core(Config(auth=Auth(procedures=procedures)))
        queried: list[str] = []

        class AllowingCaller:
            async def call(self, settings: Any, procedure: str, args: list[Any], type_: Any) -> bool:
                queried.append(args[1])
                return True

        authorizer: Any = ProcedureAuthorizer(core.hub, AllowingCaller())  # type: ignore[arg-type]  # all that it needs
        core.connect("bob").send(kinds.REGISTER, "slow")
        ann = core.connect("ann")
        seq = ann.send(kinds.PULL, "slow")
        for message in (
            Message(kinds.PULL, "slow", seq=seq),
            Message(kinds.SUBSCRIBE, "secret", seq=seq),
            Message(kinds.PULL, "harmless", seq=99, fields={kinds.PROCEDURE: "hidden"}),
            Message(kinds.SUBSCRIBE, "with.token", seq=98, fields={kinds.HAS_TOKEN: True}),
        ):
            waiting = authorizer.before_message(ann.connection.session, message)
            if waiting is not None:
                self.successResultOf(Deferred.fromCoroutine(waiting))
        self.assertEqual(queried, ["secret", "hidden", "harmless", "with.token"])


class DisclosureTests(SynchronousTestCase):
    """WAMP services trust the sender's role, so the node sets it instead of the client."""

    def test_sender_role_is_disclosed(self):
        core = Core()
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.REGISTER, "add")
        bob.send(kinds.SUBSCRIBE, "add")
        bob.receive()
        for kind, more in ((kinds.PULL, {}), (kinds.PUSH, {"user": "bob"}), (kinds.PUBLISH, {})):
            ann.send(kind, "add", metadata={DISCLOSE: "admin", "a": "b"}, **more)
            (message,) = bob.receive(kinds.PULL, kinds.PUSH, kinds.EVENT)
            self.assertEqual(message.get(kinds.METADATA), {DISCLOSE: "user", "a": "b"})
