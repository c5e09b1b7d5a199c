"""Tests for peer-to-peer call signaling: permissions, accepting, forwarding signals and hanging up."""

from __future__ import annotations

import msgspec

from relay.config.auth import Permit
from relay.errors import Denied, LimitExceeded, NoReceiver, Refused, Unavailable
from relay.nat.procedures import RESULTS_MAX
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.calls import CallTestCase
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds


class SignalingTests(CallTestCase):
    def test_call_setup_informs_both_sides(self):
        seq = self.call(self.ann, user="bob", info={"game": 7})
        invitation, ring = self.receive_invitation(self.bob)
        self.assertEqual((ring["user"], ring["info"], ring["stun"]), ("ann", {"game": 7}, ["stun:h:1"]))
        self.assertEqual(self.ann.receive(), [])

        self.bob.send(kinds.REPLY, seq=invitation.seq)
        answer = msgspec.json.decode(self.ann.reply_to(seq).body)
        self.assertEqual((answer["user"], answer["call"], answer["stun"]), ("bob", ring["call"], ["stun:h:1"]))
        self.assertNotIn("info", answer)

    def test_first_client_to_accept_gets_call(self):
        other = self.core.connect("bob")
        seq = self.call(self.ann, user="bob")
        (first, _) = self.receive_invitation(self.bob)
        (second, _) = self.receive_invitation(other)
        self.bob.send(kinds.ERROR, seq=first.seq, error=1000)
        other.send(kinds.REPLY, seq=second.seq)
        answer = msgspec.json.decode(self.ann.reply_to(seq).body)
        self.assertEqual(answer["session"], other.connection.session.id)

        third = self.core.connect("bob")
        self.call(self.ann, user="bob")
        invitations = [self.receive_invitation(client)[0] for client in (self.bob, other, third)]
        third.send(kinds.REPLY, seq=invitations[2].seq)
        self.assertEqual([message.seq for message in self.bob.receive(kinds.CANCEL)], [invitations[0].seq])

    def test_signals_arrive_in_order_both_ways(self):
        seq = self.call(self.ann, user="bob")
        invitation, ring = self.receive_invitation(self.bob)
        call_id = ring["call"].encode()
        self.bob.send(kinds.REPLY, seq=invitation.seq)
        for text in (b" one", b" two"):
            self.bob.send(kinds.PULL, "$direct.signal", call_id + text)
        self.ann.reply_to(seq)

        pushes = self.ann.receive(kinds.PUSH)
        self.assertEqual([message.name for message in pushes], ["$direct.signal"] * 2)
        self.assertEqual([message.body for message in pushes], [call_id + b" one", call_id + b" two"])
        self.assertEqual(pushes[0].get(kinds.FROM_USER), "bob")

        self.ann.send(kinds.PULL, "$direct.send", call_id + b" 1 0 {}")
        self.assertEqual(
            [(message.name, message.body) for message in self.bob.receive(kinds.PUSH)],
            [("$direct.frames", call_id + b" 1 0 {}")],
        )

    def test_third_party_cannot_use_or_end_call(self):
        call_id = self.establish_call()
        eve = self.core.connect("eve")
        seq = eve.send(kinds.PULL, "$direct.send", call_id.encode() + b" 1 0 {}")
        self.assertIn("there is no call", self.assert_rejected(eve, seq, NoReceiver))
        eve.send(kinds.PULL, "$direct.end", call_id)
        self.assertEqual(self.bob.receive(kinds.PUSH) + self.ann.receive(kinds.PUSH), [])
        self.assertEqual(len(self.calls), 1)

    def test_ending_call_notifies_other_side(self):
        for kind, name in ((kinds.PULL, "$direct.end"), (kinds.GOODBYE, "")):
            call_id = self.establish_call()
            self.ann.send(kind, name, call_id if name else None)
            self.assertEqual(
                [(message.name, message.body) for message in self.bob.receive(kinds.PUSH)],
                [("$direct.end", call_id.encode())],
            )
            self.assertEqual((len(self.calls), self.calls._legs_by_session), (0, {}))

    def test_reasons_for_unaccepted_call_are_distinguished(self):
        seq = self.call(self.ann, user="joe")
        self.assertEqual(self.assert_rejected(self.ann, seq, NoReceiver), "user joe is not connected")

        for code, text in ((31, "accepts direct connections"), (1000, "declined")):
            seq = self.call(self.ann, user="bob")
            invitation, _ = self.receive_invitation(self.bob)
            self.bob.send(kinds.ERROR, seq=invitation.seq, error=code)
            self.assertIn(text, self.assert_rejected(self.ann, seq, Refused))

        seq = self.call(self.ann, user="bob")
        self.core.pass_time(31)
        self.assertIn("in time", self.assert_rejected(self.ann, seq, Refused))
        self.assertEqual((len(self.calls), self.calls._legs_by_session), (0, {}))

    def test_caller_gives_up(self):
        seq = self.call(self.ann, user="bob")
        invitation, _ = self.receive_invitation(self.bob)
        self.ann.send(kinds.CANCEL, seq=seq)
        self.assertEqual([message.seq for message in self.bob.receive(kinds.CANCEL)], [invitation.seq])
        self.assertEqual((len(self.calls), self.calls._legs_by_session), (0, {}))

    def test_calls_are_limited(self):
        self.establish_call()
        self.establish_call()
        seq = self.call(self.ann, user="bob")
        self.assertIn("direct.calls_per_session_max", self.assert_rejected(self.ann, seq, LimitExceeded))

        joe = self.core.connect("joe")
        self.call(joe, user="bob")
        seq = self.call(joe, user="bob")
        self.assertIn("direct.calls_max", self.assert_rejected(joe, seq, LimitExceeded))


class PermissionTests(CallTestCase):
    """A call reveals each side's address to the other."""

    permits = {"eve": Permit(call=("**",), push=("**",)), "joe": Permit(direct=("bob",))}

    def test_both_sides_need_permission(self):
        eve = self.core.connect("eve")
        joe = self.core.connect("joe")
        for caller, user in ((eve, "bob"), (self.ann, "eve"), (self.ann, "joe"), (joe, "ann")):
            seq = self.call(caller, user=user)
            self.assert_rejected(caller, seq, Denied)
        self.assertEqual(eve.receive(kinds.PULL) + joe.receive(kinds.PULL), [])
        self.call(joe, user="bob")
        self.receive_invitation(self.bob)


class ExperienceTests(CallTestCase):
    def plan(self) -> list[str]:
        seq = self.ann.send(kinds.PULL, "$direct.plan", {"caller": "easy", "callee": "stepping"})
        return list(msgspec.json.decode(self.ann.reply_to(seq).body))

    def report(self, call: str, times: int) -> None:
        """Report that prediction failed and that the birthday method worked."""
        for method, opened in [("predict", False), ("birthday-callee", True)] * times:
            result = {"call": call, "caller": "easy", "callee": "stepping", "method": method, "opened": opened}
            self.ann.send(kinds.PULL, "$direct.result", result)

    def test_reports_change_the_order_of_methods(self):
        """Only the first few reports of an existing call count."""
        self.report("none", 50)
        self.assertEqual(self.plan(), ["predict", "birthday-callee"])
        self.assertEqual(RESULTS_MAX, 4)
        self.report(self.establish_call(), 50)
        self.assertEqual(self.plan(), ["predict", "birthday-callee"])
        self.report(self.establish_call(), 50)
        self.assertEqual(self.plan(), ["birthday-callee", "predict"])


class AcrossNodesTests(CallTestCase):
    """Ann is on node 1; Bob has a client on node 2 and one on node 3."""

    def setUp(self):
        self.cluster = MessageCluster(3)
        self.services = {node: self.install(core, f"n{node}c") for node, core in self.cluster.cores.items()}
        self.ann, self.bob, self.phone = (self.cluster.connect(*at) for at in enumerate(("ann", "bob", "bob"), 1))

    def establish_call(self) -> str:
        """Both of Bob's clients accept; that on node 2 is first."""
        seq = self.call(self.ann, user="bob", ways=["punch"])
        self.cluster.settle()
        (invitation, ring) = self.receive_invitation(self.bob)
        (late, _) = self.receive_invitation(self.phone)
        self.assertEqual((ring["user"], ring["ways"], ring["stun"]), ("ann", ["punch"], ["stun:h:1"]))

        self.bob.send(kinds.REPLY, body={"ways": ["other"]}, seq=invitation.seq)
        self.phone.send(kinds.REPLY, seq=late.seq)
        self.cluster.settle()
        self.assertEqual(msgspec.json.decode(self.ann.reply_to(seq).body)["ways"], ["other"])
        self.ann.receive()
        return str(ring["call"])

    def receive_pushes(self, guest: FakeClient) -> list[tuple[str, bytes]]:
        self.cluster.settle()
        return [(push.name, push.body) for push in guest.receive(kinds.PUSH)]

    def test_frames_reach_only_accepting_client(self):
        call = self.establish_call().encode()
        self.assertEqual(self.receive_pushes(self.phone), [("$direct.end", call)])
        self.ann.send(kinds.PULL, "$direct.send", call + b" \xff")
        self.bob.send(kinds.PULL, "$direct.signal", call + b" {}")
        self.assert_rejected(self.phone, self.phone.send(kinds.PULL, "$direct.send", call + b" x"), NoReceiver)
        self.assertEqual(self.receive_pushes(self.bob), [("$direct.frames", call + b" \xff")])
        self.assertEqual(self.receive_pushes(self.ann), [("$direct.signal", call + b" {}")])

    def test_ending_call_reaches_other_node(self):
        call = self.establish_call()
        self.bob.send(kinds.PULL, "$direct.end", call)
        self.assertEqual(self.receive_pushes(self.ann), [("$direct.end", call.encode())])
        self.assertEqual([len(service) for service in self.services.values()], [0, 0, 0])

    def test_unaccepted_call_gives_one_error(self):
        seq = self.call(self.ann, user="bob")
        self.cluster.settle(7)
        self.assertIn("in time", self.assert_rejected(self.ann, seq, Refused))
        self.assertEqual([len(service) for service in self.services.values()], [0, 0, 0])

    def test_link_lost_on_the_way(self):
        """Frames that may have been lost get a temporary error, so that the client resends them."""
        call = self.establish_call().encode()
        seq = self.ann.send(kinds.PULL, "$direct.send", call + b" x")
        self.cluster.partition(2)
        self.cluster.settle(10)
        self.assert_rejected(self.ann, seq, Unavailable)

    def test_other_node_is_gone(self):
        """The call ends, so it no longer counts against the limits."""
        call = self.establish_call().encode()
        self.cluster.partition(2)
        self.cluster.settle(20)
        self.assert_rejected(self.ann, self.ann.send(kinds.PULL, "$direct.send", call + b" x"), NoReceiver)
        self.assertEqual(len(self.services[1]), 0)
