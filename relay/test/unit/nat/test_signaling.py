"""Tests for peer-to-peer call signaling: permissions, accepting, forwarding signals and hanging up."""

from __future__ import annotations

from itertools import count
from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Application
from relay.config import Config
from relay.config.auth import EVERYTHING, Permit
from relay.config.direct import Direct
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import Denied, LimitExceeded, NoReceiver, Refused, RelayError, Unavailable
from relay.nat.ice.strategies import StrategyStats
from relay.nat.procedures import RESULTS_MAX, DirectProcedures
from relay.nat.signaling import SignalingService
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core, Guest
from relay.wire import kinds
from relay.wire.message import Message


class CallTestCase(SynchronousTestCase):
    """Ann and bob, and whom a test adds. ``permits``: by user, for who may not do everything."""

    permits: dict[str, Permit] = {}

    def setUp(self):
        self.core = core = Core(Config())
        core.identify = lambda hello, peer: Identity(
            hello.user, "default", permissions_for(self.permits.get(hello.user, EVERYTHING), hello.user), "test"
        )
        self.calls = self.install(core)
        self.ann, self.bob = core.guest("ann"), core.guest("bob")

    def install(self, core: Core, letter: str = "c") -> SignalingService:
        """Give a core its calls, whose ids begin with ``letter``."""
        numbers = count(1)
        calls = SignalingService(
            core.hub,
            core.node,
            Direct(calls_max=3, calls_per_session_max=2, ring_s=5),
            lambda: (("stun:h:1",), False),
            lambda: f"{letter}{next(numbers)}",
        )
        core.add_collaborators(signaling=calls)
        application = Application(core.node, core.config.handlers, core.clock, core.hub.metrics)
        application.add(DirectProcedures(calls, StrategyStats()), own=True)
        core.hub.local.update(application.providers())
        self.addCleanup(application.stop)
        core.hooks.session_ended = calls.session_ended
        return calls

    def call(self, caller: Guest, **target: Any) -> int:
        """Ask for a call; the number of the question."""
        return caller.send(kinds.PULL, "$direct.call", target)

    def rung(self, guest: Guest) -> tuple[Message, Any]:
        """The one question that a client was asked, and what it says."""
        (pull,) = [m for m in guest.take() if m.kind == kinds.PULL]
        self.assertEqual(pull.name, "$direct.ring")
        return pull, msgspec.json.decode(pull.body)

    def connected(self) -> str:
        """Ann and bob in a call; its id."""
        seq = self.call(self.ann, user="bob")
        pull, ring = self.rung(self.bob)
        self.bob.send(kinds.REPLY, seq=pull.seq)
        self.assertEqual(msgspec.json.decode(self.ann.answer(seq).body)["call"], ring["call"])
        self.ann.take()
        return str(ring["call"])

    def refused(self, guest: Guest, seq: int, error: type[RelayError]) -> str:
        """The text of the error that answers ``seq``."""
        answer = guest.answer(seq)
        self.assertEqual((answer.kind, answer.get(kinds.ERROR_CODE)), (kinds.ERROR, error.code))
        return answer.body.decode()


class SignalingTests(CallTestCase):
    """A call from its first question to its end."""

    def test_call_setup_informs_both_sides(self):
        """The callee learns who calls, with what; the caller who accepted; both where to ask for their address."""
        seq = self.call(self.ann, user="bob", info={"game": 7})
        pull, ring = self.rung(self.bob)
        self.assertEqual((ring["user"], ring["info"], ring["stun"]), ("ann", {"game": 7}, ["stun:h:1"]))
        self.assertEqual(self.ann.take(), [])
        self.bob.send(kinds.REPLY, seq=pull.seq)
        answer = msgspec.json.decode(self.ann.answer(seq).body)
        self.assertEqual((answer["user"], answer["call"], answer["stun"]), ("bob", ring["call"], ["stun:h:1"]))
        self.assertNotIn("info", answer)

    def test_first_client_to_accept_gets_call(self):
        """All of a user's clients ring; the first that accepts has the call, and the others stop ringing."""
        other = self.core.guest("bob")
        seq = self.call(self.ann, user="bob")
        (first, _), (second, _) = self.rung(self.bob), self.rung(other)
        self.bob.send(kinds.ERROR, seq=first.seq, error=1000)
        other.send(kinds.REPLY, seq=second.seq)
        answer = msgspec.json.decode(self.ann.answer(seq).body)
        self.assertEqual(answer["session"], other.connection.session.id)
        third = self.core.guest("bob")
        self.call(self.ann, user="bob")
        pulls = [self.rung(each)[0] for each in (self.bob, other, third)]
        third.send(kinds.REPLY, seq=pulls[2].seq)
        self.assertEqual([m.seq for m in self.bob.take(kinds.CANCEL)], [pulls[0].seq])

    def test_signals_arrive_in_order_both_ways(self):
        """Signals and frames reach the other side as they were sent, with their sender; also right after accepting."""
        seq = self.call(self.ann, user="bob")
        pull, ring = self.rung(self.bob)
        id_ = ring["call"].encode()
        self.bob.send(kinds.REPLY, seq=pull.seq)
        for text in (b" one", b" two"):
            self.bob.send(kinds.PULL, "$direct.signal", id_ + text)
        self.ann.answer(seq)
        told = self.ann.take(kinds.PUSH)
        self.assertEqual([m.name for m in told], ["$direct.signal"] * 2)
        self.assertEqual([m.body for m in told], [id_ + b" one", id_ + b" two"])
        self.assertEqual(told[0].get(kinds.FROM_USER), "bob")
        self.ann.send(kinds.PULL, "$direct.send", id_ + b" 1 0 {}")
        self.assertEqual([(m.name, m.body) for m in self.bob.take(kinds.PUSH)], [("$direct.frames", id_ + b" 1 0 {}")])

    def test_third_party_cannot_use_or_end_call(self):
        """Nobody else can send into a call, or end it."""
        id_ = self.connected()
        eve = self.core.guest("eve")
        seq = eve.send(kinds.PULL, "$direct.send", id_.encode() + b" 1 0 {}")
        self.assertIn("there is no call", self.refused(eve, seq, NoReceiver))
        eve.send(kinds.PULL, "$direct.end", id_)
        self.assertEqual(self.bob.take(kinds.PUSH) + self.ann.take(kinds.PUSH), [])
        self.assertEqual(len(self.calls), 1)

    def test_ending_call_notifies_other_side(self):
        """The other side is told when one ends the call, or its session; nothing of it stays."""
        for kind, name in ((kinds.PULL, "$direct.end"), (kinds.GOODBYE, "")):
            id_ = self.connected()
            self.ann.send(kind, name, id_ if name else None)
            self.assertEqual([(m.name, m.body) for m in self.bob.take(kinds.PUSH)], [("$direct.end", id_.encode())])
            self.assertEqual((len(self.calls), self.calls._of), (0, {}))

    def test_reasons_for_unaccepted_call_are_distinguished(self):
        """Not connected, without handler, declined and unanswered are told apart, and leave nothing."""
        seq = self.call(self.ann, user="joe")
        self.assertEqual(self.refused(self.ann, seq, NoReceiver), "user joe is not connected")
        for code, text in ((31, "accepts direct connections"), (1000, "declined")):
            seq = self.call(self.ann, user="bob")
            pull, _ = self.rung(self.bob)
            self.bob.send(kinds.ERROR, seq=pull.seq, error=code)
            self.assertIn(text, self.refused(self.ann, seq, Refused))
        seq = self.call(self.ann, user="bob")
        self.core.pass_time(31)
        self.assertIn("in time", self.refused(self.ann, seq, Refused))
        self.assertEqual((len(self.calls), self.calls._of), (0, {}))

    def test_caller_gives_up(self):
        """Ringing stops when the caller cancels."""
        seq = self.call(self.ann, user="bob")
        pull, _ = self.rung(self.bob)
        self.ann.send(kinds.CANCEL, seq=seq)
        self.assertEqual([m.seq for m in self.bob.take(kinds.CANCEL)], [pull.seq])
        self.assertEqual((len(self.calls), self.calls._of), (0, {}))

    def test_calls_are_limited(self):
        """Calls of one session and of the node are bounded; the message names the setting."""
        self.connected()
        self.connected()
        seq = self.call(self.ann, user="bob")
        self.assertIn("direct.calls_per_session_max", self.refused(self.ann, seq, LimitExceeded))
        joe = self.core.guest("joe")
        self.call(joe, user="bob")
        seq = self.call(joe, user="bob")
        self.assertIn("direct.calls_max", self.refused(joe, seq, LimitExceeded))


class PermissionTests(CallTestCase):
    """Both sides have to be allowed to know each other's address."""

    permits = {"eve": Permit(call=("**",), push=("**",)), "joe": Permit(direct=("bob",))}

    def test_both_sides_need_permission(self):
        """Who may not call is refused, and who may not be called back is not asked."""
        eve, joe = self.core.guest("eve"), self.core.guest("joe")
        for caller, user in ((eve, "bob"), (self.ann, "eve"), (self.ann, "joe"), (joe, "ann")):
            seq = self.call(caller, user=user)
            self.refused(caller, seq, Denied)
        self.assertEqual(eve.take(kinds.PULL) + joe.take(kinds.PULL), [])
        self.call(joe, user="bob")
        self.rung(self.bob)


class ExperienceTests(CallTestCase):
    """What callers report orders the methods."""

    def plan(self) -> list[str]:
        """The order for a pair with two methods."""
        seq = self.ann.send(kinds.PULL, "$direct.plan", {"caller": "easy", "callee": "stepping"})
        return list(msgspec.json.decode(self.ann.answer(seq).body))

    def report(self, call: str, times: int) -> None:
        """That prediction has missed and a birthday has hit."""
        for method, opened in [("predict", False), ("birthday-callee", True)] * times:
            told = {"call": call, "caller": "easy", "callee": "stepping", "method": method, "opened": opened}
            self.ann.send(kinds.PULL, "$direct.result", told)

    def test_reports_change_the_order_of_methods(self):
        """Reports count only from a call, and only its first few; enough of them turn the order."""
        self.report("none", 50)
        self.assertEqual(self.plan(), ["predict", "birthday-callee"])
        self.assertEqual(RESULTS_MAX, 4)
        self.report(self.connected(), 50)
        self.assertEqual(self.plan(), ["predict", "birthday-callee"])
        self.report(self.connected(), 50)
        self.assertEqual(self.plan(), ["birthday-callee", "predict"])


class AcrossNodes(CallTestCase):
    """Ann is on node 1; Bob has a client on node 2 and one on node 3."""

    def setUp(self):
        self.cluster = MessageCluster(3)
        self.of = {node: self.install(core, f"n{node}c") for node, core in self.cluster.cores.items()}
        self.ann, self.bob, self.phone = (self.cluster.guest(*at) for at in enumerate(("ann", "bob", "bob"), 1))

    def connected(self) -> str:
        """Both of Bob's clients accept; that on node 2 is first."""
        seq = self.call(self.ann, user="bob", ways=["punch"])
        self.cluster.settle()
        (pull, ring), (late, _) = self.rung(self.bob), self.rung(self.phone)
        self.assertEqual((ring["user"], ring["ways"], ring["stun"]), ("ann", ["punch"], ["stun:h:1"]))
        self.bob.send(kinds.REPLY, body={"ways": ["other"]}, seq=pull.seq)
        self.phone.send(kinds.REPLY, seq=late.seq)
        self.cluster.settle()
        self.assertEqual(msgspec.json.decode(self.ann.answer(seq).body)["ways"], ["other"])
        self.ann.take()
        return str(ring["call"])

    def pushed(self, guest: Guest) -> list[tuple[str, bytes]]:
        """What it was told since."""
        self.cluster.settle()
        return [(each.name, each.body) for each in guest.take(kinds.PUSH)]

    def test_frames_reach_only_accepting_client(self):
        """They reach the one who was first; the other is told the end, and can send nothing."""
        call = self.connected().encode()
        self.assertEqual(self.pushed(self.phone), [("$direct.end", call)])
        self.ann.send(kinds.PULL, "$direct.send", call + b" \xff")
        self.bob.send(kinds.PULL, "$direct.signal", call + b" {}")
        self.refused(self.phone, self.phone.send(kinds.PULL, "$direct.send", call + b" x"), NoReceiver)
        self.assertEqual(self.pushed(self.bob), [("$direct.frames", call + b" \xff")])
        self.assertEqual(self.pushed(self.ann), [("$direct.signal", call + b" {}")])

    def test_ending_call_reaches_other_node(self):
        """It reaches the other node, and no node keeps anything."""
        call = self.connected()
        self.bob.send(kinds.PULL, "$direct.end", call)
        self.assertEqual(self.pushed(self.ann), [("$direct.end", call.encode())])
        self.assertEqual([len(each) for each in self.of.values()], [0, 0, 0])

    def test_unaccepted_call_gives_one_error(self):
        """One error for the clients of all nodes."""
        seq = self.call(self.ann, user="bob")
        self.cluster.settle(7)
        self.assertIn("in time", self.refused(self.ann, seq, Refused))
        self.assertEqual([len(each) for each in self.of.values()], [0, 0, 0])

    def test_link_lost_on_the_way(self):
        """Frames that may not have arrived are refused for the moment, so that they are sent again."""
        call = self.connected().encode()
        seq = self.ann.send(kinds.PULL, "$direct.send", call + b" x")
        self.cluster.part(2)
        self.cluster.settle(10)
        self.refused(self.ann, seq, Unavailable)

    def test_other_node_is_gone(self):
        """Who is told that the other side is gone has that call no more: it does not count for its limit."""
        call = self.connected().encode()
        self.cluster.part(2)
        self.cluster.settle(20)
        self.refused(self.ann, self.ann.send(kinds.PULL, "$direct.send", call + b" x"), NoReceiver)
        self.assertEqual(len(self.of[1]), 0)
