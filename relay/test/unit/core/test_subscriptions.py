"""Tests for shared subscriptions, skipping one's own publications, subscription tokens and wills."""

from __future__ import annotations

from typing import Any

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import ChannelHistory, ChannelRule, Config, LastValues, Limits
from relay.config.auth import EVERYTHING, Permit
from relay.core.permissions import permissions_for
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.history import outcome, subscribe
from relay.wire import kinds
from relay.wire.handshake import Goodbye

RULES = (
    ChannelRule(pattern="mem.*", history=ChannelHistory()),
    ChannelRule(pattern="disk.*", history=ChannelHistory(kind="durable")),
)


def bodies(guest: FakeClient) -> list[bytes]:
    return [event.body for event in guest.receive(kinds.EVENT)]


class GroupTests(SynchronousTestCase):
    def test_one_member_gets_each(self) -> None:
        core = Core(Config(channels=RULES))
        ann = core.connect("ann")
        one, two, other, plain = (core.connect(f"user{number}") for number in range(4))
        for guest, name in ((one, "$group.g.**"), (two, "$group.g.**"), (other, "$group.h.**"), (plain, "**")):
            self.assertEqual(guest.reply_to(guest.send(kinds.SUBSCRIBE, name)).kind, kinds.REPLY)

        for channel in ("plain", "mem.1", "disk.1"):
            for guest in (one, two, other, plain):
                guest.receive()
            for number in range(4):
                seq = ann.send(kinds.PUBLISH, channel, b"%d" % number)
                core.store()
                self.assertEqual(ann.reply_to(seq).get(kinds.REACHED), 3)
            events = one.receive(kinds.EVENT)
            self.assertEqual({(event.name, event.get(kinds.GROUP)) for event in events}, {(channel, "$group.g.**")})
            self.assertEqual(sorted([event.body for event in events] + bodies(two)), [b"0", b"1", b"2", b"3"])
            self.assertEqual(len(events), 2)
            self.assertEqual(
                (bodies(other), [event.get(kinds.GROUP) for event in plain.receive()]),
                ([b"0", b"1", b"2", b"3"], [None] * 4),
            )

    def test_disconnected_and_slow_members_are_skipped(self) -> None:
        core = Core()
        ann = core.connect("ann")
        one = core.connect("one", features=("resume",))
        two = core.connect("two")
        for guest in (one, two):
            guest.send(kinds.SUBSCRIBE, "$group.g.a")
        two.receive()

        one.disconnect()
        for _ in range(3):
            ann.send(kinds.PUBLISH, "a", b"x")
        self.assertEqual(len(bodies(two)), 3)

        two.send(kinds.UNSUBSCRIBE, "$group.g.a")
        ann.send(kinds.PUBLISH, "a", b"kept")
        two.send(kinds.SUBSCRIBE, "$group.g.a")
        self.assertEqual(bodies(two), [])
        core.pass_time(31)
        self.assertEqual(bodies(two), [b"kept"])

        two.send(kinds.GOODBYE, seq=0)
        seq = ann.send(kinds.PUBLISH, "a", b"nobody")
        self.assertEqual(ann.reply_to(seq).get(kinds.REACHED), 0)
        self.assertEqual(
            (len(core.router.channels.shared_subscriptions), core.router.channels.shared_subscriptions._patterns),
            (0, {}),
        )

    def test_invalid_shared_subscription_is_refused(self) -> None:
        core = Core(Config(limits=Limits(patterns_max=2)))
        core.permit = Permit(subscribe=("a.*",))
        ann = core.connect("ann")
        wrong: tuple[tuple[str, Any, type[errors.RelayError]], ...] = (
            ("$group.g.b", None, errors.Denied),
            ("$group.g.$x", None, errors.Denied),
            ("$group.g", None, errors.BadName),
            ("$group.*.a.b", None, errors.BadName),
            ("$group.g.a.b", {"retained": True}, errors.Unsupported),
        )
        for name, options, error in wrong:
            self.assertEqual(outcome(ann.reply_to(ann.send(kinds.SUBSCRIBE, name, options)))[0], error.code, name)

        answers = [ann.reply_to(ann.send(kinds.SUBSCRIBE, f"$group.g.a.{number}")).kind for number in (1, 1, 2, 3)]
        self.assertEqual(answers, [kinds.REPLY] * 3 + [kinds.ERROR])

    def test_one_member_in_cluster_gets_each_message(self) -> None:
        cluster = MessageCluster(3)
        ann = cluster.connect(1, "ann")
        members = [cluster.connect(node, f"user{node}") for node in (1, 2, 3)]
        for guest in members:
            guest.send(kinds.SUBSCRIBE, "$group.g.*")
        cluster.settle()

        for number in range(12):
            ann.send(kinds.PUBLISH, "a", b"%d" % number, seq=0)
        cluster.settle()
        received = [bodies(guest) for guest in members]
        together = sorted([body for part in received for body in part], key=int)
        self.assertEqual(together, [b"%d" % number for number in range(12)])
        self.assertEqual([len(part) for part in received], [4, 4, 4])

        members[1].send(kinds.UNSUBSCRIBE, "$group.g.*")
        cluster.partition(3)
        cluster.settle()
        ann.send(kinds.PUBLISH, "a", b"x", seq=0)
        cluster.settle()
        self.assertEqual(bodies(members[0]), [b"x"])


class ClusterLastValueTests(SynchronousTestCase):
    def test_last_values_are_available_on_every_node(self) -> None:
        cluster = MessageCluster(3, Config(last_values=LastValues(kind="memory")))
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        seq = ann.send(kinds.PUBLISH, "a", b"x", flags=kinds.RETAINED)
        cluster.settle()
        self.assertEqual(ann.reply_to(seq).kind, kinds.REPLY)
        bob.send(kinds.SUBSCRIBE, "*", {"retained": True})
        cluster.settle()
        (event,) = bob.receive(kinds.EVENT)
        self.assertEqual((event.body, event.get(kinds.FROM_USER)), (b"x", "ann"))


class FilteredLastValueTests(SynchronousTestCase):
    """The channel has a history, and the subscriber has published its last value."""

    def received_with(self, **options):
        core = Core(Config(channels=RULES))
        ann = core.connect("ann")
        ann.send(kinds.PUBLISH, "mem.1", b"value", seq=0, flags=kinds.RETAINED, tags={"city": "berlin"})
        return [event.body for event in subscribe(core, ann, "mem.1", retained=True, **options)[1]]

    def test_value_with_the_tags_is_sent(self):
        self.assertEqual(self.received_with(tags={"city": "berlin"}), [b"value"])

    def test_value_with_other_tags_is_omitted(self):
        self.assertEqual(self.received_with(tags={"city": "paris"}), [])

    def test_own_value_is_omitted(self):
        self.assertEqual(self.received_with(skip_own=True), [])


class SkipOwnTests(SynchronousTestCase):
    def test_skip_own_omits_own_publications(self) -> None:
        core = Core(Config(channels=RULES))
        ann, bob = core.connect("ann"), core.connect("bob")
        for channel in ("a", "mem.1"):
            subscribe(core, ann, channel, skip_own=True)
            ann.send(kinds.PUBLISH, channel, b"mine", flags=kinds.RETAINED)
            bob.send(kinds.PUBLISH, channel, b"yours")
            self.assertEqual(bodies(ann), [b"yours"])

        self.assertEqual([event.body for event in subscribe(core, ann, "mem.1", skip_own=True, last=9)[1]], [b"yours"])
        self.assertEqual(subscribe(core, ann, "*", skip_own=True, retained=True)[1], [])

        subscribe(core, ann, "**")
        ann.receive()
        ann.send(kinds.PUBLISH, "a", b"mine")
        self.assertEqual(bodies(ann), [b"mine"])

    def test_earlier_session_of_same_device_counts_as_own(self) -> None:
        core = Core(Config(channels=RULES))
        first = core.connect("ann", device="pad")
        first.send(kinds.PUBLISH, "mem.1", b"mine")
        first.send(kinds.GOODBYE, seq=0)
        again, other = core.connect("ann", device="pad"), core.connect("ann", device="tab")
        self.assertEqual(subscribe(core, again, "mem.1", skip_own=True, last=9)[1], [])
        self.assertEqual(len(subscribe(core, other, "mem.1", skip_own=True, last=9)[1]), 1)


class TokenTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.core = Core()
        self.core.permit = Permit(subscribe=("open",), publish=("**",))
        self.ann = self.core.connect("ann")
        plain = self.core._identify

        def identify(hello: Any, peer: Any) -> Any:
            if not hello.token:
                return plain(hello, peer)
            user, channel, seconds = hello.token.split()
            permissions = permissions_for(Permit(subscribe=(channel,)), user)
            expires_at = self.core.hub.unix_time() + int(seconds)
            return attrs.evolve(plain(hello, peer), user=user, permissions=permissions, expires_at=expires_at)

        self.core.identify = identify

    def subscribe_with_token(self, token: str, name: str = "room.1") -> Any:
        return self.ann.reply_to(self.ann.send(kinds.SUBSCRIBE, name, {"token": token}))

    def test_subscription_ends_with_its_token(self) -> None:
        self.assertEqual(outcome(self.ann.reply_to(self.ann.send(kinds.SUBSCRIBE, "room.1")))[0], errors.Denied.code)
        self.assertEqual(self.subscribe_with_token("ann room.1 10").kind, kinds.REPLY)

        self.core.pass_time(8)
        self.assertEqual(self.subscribe_with_token("ann room.1 10").kind, kinds.REPLY)
        self.core.pass_time(8)
        self.ann.receive()
        self.ann.send(kinds.PUBLISH, "room.1", b"x", seq=0)
        self.assertEqual(bodies(self.ann), [b"x"])

        self.core.pass_time(3)
        (notice,) = self.ann.receive(kinds.UNSUBSCRIBE)
        self.assertEqual((notice.name, notice.get(kinds.ERROR_CODE)), ("room.1", errors.Expired.code))
        self.ann.send(kinds.PUBLISH, "room.1", b"x", seq=0)
        self.assertEqual((bodies(self.ann), len(self.core.router.channels.grants)), ([], 0))

    def test_token_for_other_channel_or_user_is_refused(self) -> None:
        self.assertEqual(outcome(self.subscribe_with_token("ann room.2 10"))[0], errors.Denied.code)
        self.assertEqual(outcome(self.subscribe_with_token("bob room.1 10"))[0], errors.Denied.code)

        self.subscribe_with_token("ann room.1 10")
        self.ann.send(kinds.UNSUBSCRIBE, "room.1")
        self.ann.receive()
        self.core.pass_time(12)
        self.assertEqual(self.ann.receive(kinds.UNSUBSCRIBE), [])


class WillTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.core = Core(Config(limits=Limits(will_bytes_max=1000)))

    def client_with_will(self, **more: Any) -> FakeClient:
        """Return a client that has a will. ``self.eve`` is subscribed to its channel."""
        self.eve = self.core.connect("eve")
        self.eve.send(kinds.SUBSCRIBE, "gone")
        ann = self.core.connect("ann", features=("resume",))
        self.assertEqual(ann.reply_to(ann.send(kinds.WILL, "gone", b"ann", **more)).kind, kinds.REPLY)
        return ann

    def test_will_is_published_after_its_delay(self) -> None:
        for more, seconds in (({"delay_ms": 0}, 0.0), ({"delay_ms": 5000}, 5.2), ({}, 30.2)):
            self.client_with_will(**more).disconnect()
            if seconds:
                self.core.pass_time(seconds - 0.5)
                self.assertEqual(bodies(self.eve), [], more)
                self.core.pass_time(0.6)
            self.assertEqual(bodies(self.eve), [b"ann"], more)
            self.core.pass_time(40)
            self.assertEqual(bodies(self.eve), [], more)

    def test_goodbye_or_cancellation_suppresses_will(self) -> None:
        for goodbye, published in ((Goodbye(kinds.NORMAL), []), (Goodbye(kinds.NORMAL, reconnect=True), [b"ann"])):
            ann = self.client_with_will()
            ann.send(kinds.GOODBYE, "", {"reason": 1, "reconnect": goodbye.reconnect}, seq=0)
            self.core.pass_time(40)
            self.assertEqual(bodies(self.eve), published)

        ann = self.client_with_will()
        ann.send(kinds.WILL)
        ann.disconnect()
        self.core.pass_time(40)
        self.assertEqual((bodies(self.eve), self.core.sessions.wills._registered), ([], {}))

    def test_denied_or_oversized_will_is_refused(self) -> None:
        ann = self.core.connect("ann")
        refused = ann.reply_to(ann.send(kinds.WILL, "gone", bytes(1000)))
        self.assertEqual(outcome(refused)[0], errors.LimitExceeded.code)
        self.assertIn(b"limits.will_bytes_max", refused.body)

        self.core.permit = Permit(publish=("a",))
        ann = self.core.connect("ann")
        self.assertEqual(outcome(ann.reply_to(ann.send(kinds.WILL, "gone", b"x")))[0], errors.Denied.code)
        self.core.permit = EVERYTHING
