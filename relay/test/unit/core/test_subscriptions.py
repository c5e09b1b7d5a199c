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
from relay.test.support.fixtures.core import Core, Guest
from relay.test.support.fixtures.history import outcome, subscribe
from relay.wire import kinds
from relay.wire.handshake import Goodbye

RULES = (
    ChannelRule(pattern="mem.*", history=ChannelHistory()),
    ChannelRule(pattern="disk.*", history=ChannelHistory(kind="durable")),
)


def bodies(guest: Guest) -> list[bytes]:
    """Of the events that came."""
    return [each.body for each in guest.take(kinds.EVENT)]


class Groups(SynchronousTestCase):
    """``$group.NAME.PATTERN``."""

    def test_one_member_gets_each(self) -> None:
        """Members of a group take turns, another group and plain members get everything, whatever the channel keeps."""
        core = Core(Config(channels=RULES))
        ann = core.guest("ann")
        one, two, other, plain = (core.guest(f"user{number}") for number in range(4))
        for guest, name in ((one, "$group.g.**"), (two, "$group.g.**"), (other, "$group.h.**"), (plain, "**")):
            self.assertEqual(guest.answer(guest.send(kinds.SUBSCRIBE, name)).kind, kinds.REPLY)
        for channel in ("plain", "mem.1", "disk.1"):
            for guest in (one, two, other, plain):
                guest.take()
            for number in range(4):
                seq = ann.send(kinds.PUBLISH, channel, b"%d" % number)
                core.store()
                self.assertEqual(ann.answer(seq).get(kinds.REACHED), 3)
            events = one.take(kinds.EVENT)
            self.assertEqual({(each.name, each.get(kinds.GROUP)) for each in events}, {(channel, "$group.g.**")})
            self.assertEqual(sorted([each.body for each in events] + bodies(two)), [b"0", b"1", b"2", b"3"])
            self.assertEqual(len(events), 2)
            self.assertEqual(
                (bodies(other), [each.get(kinds.GROUP) for each in plain.take()]),
                ([b"0", b"1", b"2", b"3"], [None] * 4),
            )

    def test_disconnected_and_slow_members_are_skipped(self) -> None:
        """Members who are away or slow are passed over; what was certainly not sent to one that ends goes to others."""
        core = Core()
        ann, one, two = core.guest("ann"), core.guest("one", features=("resume",)), core.guest("two")
        for guest in (one, two):
            guest.send(kinds.SUBSCRIBE, "$group.g.a")
        two.take()
        one.vanish()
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
        self.assertEqual(ann.answer(seq).get(kinds.REACHED), 0)
        self.assertEqual((len(core.router.channels.groups), core.router.channels.groups._patterns), (0, {}))

    def test_invalid_shared_subscription_is_refused(self) -> None:
        """Without permission for the pattern, with options, with a wrong name, or over the limit."""
        core = Core(Config(limits=Limits(patterns_max=2)))
        core.permit = Permit(subscribe=("a.*",))
        ann = core.guest("ann")
        wrong: tuple[tuple[str, Any, type[errors.RelayError]], ...] = (
            ("$group.g.b", None, errors.Denied),
            ("$group.g.$x", None, errors.Denied),
            ("$group.g", None, errors.BadName),
            ("$group.*.a.b", None, errors.BadName),
            ("$group.g.a.b", {"retained": True}, errors.Unsupported),
        )
        for name, options, error in wrong:
            self.assertEqual(outcome(ann.answer(ann.send(kinds.SUBSCRIBE, name, options)))[0], error.code, name)
        answers = [ann.answer(ann.send(kinds.SUBSCRIBE, f"$group.g.a.{number}")).kind for number in (1, 1, 2, 3)]
        self.assertEqual(answers, [kinds.REPLY] * 3 + [kinds.ERROR])

    def test_one_member_in_cluster_gets_each_message(self) -> None:
        """One member of the whole cluster gets each, and every node's members get some."""
        cluster = MessageCluster(3)
        ann = cluster.guest(1, "ann")
        members = [cluster.guest(node, f"user{node}") for node in (1, 2, 3)]
        for guest in members:
            guest.send(kinds.SUBSCRIBE, "$group.g.*")
        cluster.settle()
        for number in range(12):
            ann.send(kinds.PUBLISH, "a", b"%d" % number, seq=0)
        cluster.settle()
        found = [bodies(guest) for guest in members]
        together = sorted([each for part in found for each in part], key=int)
        self.assertEqual(together, [b"%d" % number for number in range(12)])
        self.assertEqual([len(each) for each in found], [4, 4, 4])
        members[1].send(kinds.UNSUBSCRIBE, "$group.g.*")
        cluster.part(3)
        cluster.settle()
        ann.send(kinds.PUBLISH, "a", b"x", seq=0)
        cluster.settle()
        self.assertEqual(bodies(members[0]), [b"x"])


class LastValuesOfNodes(SynchronousTestCase):
    """Last values in a cluster."""

    def test_last_values_are_available_on_every_node(self) -> None:
        """Whoever asks any node gets what was published on another, also where nobody had subscribed."""
        cluster = MessageCluster(3, Config(last_values=LastValues(kind="memory")))
        ann, bob = cluster.guest(1, "ann"), cluster.guest(2, "bob")
        seq = ann.send(kinds.PUBLISH, "a", b"x", flags=kinds.RETAINED)
        cluster.settle()
        self.assertEqual(ann.answer(seq).kind, kinds.REPLY)
        bob.send(kinds.SUBSCRIBE, "*", {"retained": True})
        cluster.settle()
        (event,) = bob.take(kinds.EVENT)
        self.assertEqual((event.body, event.get(kinds.FROM_USER)), (b"x", "ann"))


class SkipOwn(SynchronousTestCase):
    """``skip_own``."""

    def test_skip_own_omits_own_publications(self) -> None:
        """Live, from the history and as last values: others' publications only; a plain subscription gets them all."""
        core = Core(Config(channels=RULES))
        ann, bob = core.guest("ann"), core.guest("bob")
        for channel in ("a", "mem.1"):
            subscribe(core, ann, channel, skip_own=True)
            ann.send(kinds.PUBLISH, channel, b"mine", flags=kinds.RETAINED)
            bob.send(kinds.PUBLISH, channel, b"yours")
            self.assertEqual(bodies(ann), [b"yours"])
        self.assertEqual([each.body for each in subscribe(core, ann, "mem.1", skip_own=True, last=9)[1]], [b"yours"])
        self.assertEqual(subscribe(core, ann, "*", skip_own=True, retained=True)[1], [])
        subscribe(core, ann, "**")
        ann.take()
        ann.send(kinds.PUBLISH, "a", b"mine")
        self.assertEqual(bodies(ann), [b"mine"])

    def test_earlier_session_of_same_device_counts_as_own(self) -> None:
        """An earlier session of the same user and device counts as the same."""
        core = Core(Config(channels=RULES))
        first = core.guest("ann", device="pad")
        first.send(kinds.PUBLISH, "mem.1", b"mine")
        first.send(kinds.GOODBYE, seq=0)
        again, other = core.guest("ann", device="pad"), core.guest("ann", device="tab")
        self.assertEqual(subscribe(core, again, "mem.1", skip_own=True, last=9)[1], [])
        self.assertEqual(len(subscribe(core, other, "mem.1", skip_own=True, last=9)[1]), 1)


class Tokens(SynchronousTestCase):
    """A permission for one channel that ends before the session."""

    def setUp(self) -> None:
        self.core = Core()
        self.core.permit = Permit(subscribe=("open",), publish=("**",))
        self.ann = self.core.guest("ann")
        plain = self.core._identify

        def identify(hello: Any, peer: Any) -> Any:
            if not hello.token:
                return plain(hello, peer)
            user, channel, seconds = hello.token.split()
            permissions = permissions_for(Permit(subscribe=(channel,)), user)
            expires_at = self.core.hub.wall() + int(seconds)
            return attrs.evolve(plain(hello, peer), user=user, permissions=permissions, expires_at=expires_at)

        self.core.identify = identify

    def ask(self, token: str, name: str = "room.1") -> Any:
        """Subscribe with it."""
        return self.ann.answer(self.ann.send(kinds.SUBSCRIBE, name, {"token": token}))

    def test_subscription_ends_with_its_token(self) -> None:
        """It allows that one subscription, which the next token prolongs; at its end the client is told."""
        self.assertEqual(outcome(self.ann.answer(self.ann.send(kinds.SUBSCRIBE, "room.1")))[0], errors.Denied.code)
        self.assertEqual(self.ask("ann room.1 10").kind, kinds.REPLY)
        self.core.pass_time(8)
        self.assertEqual(self.ask("ann room.1 10").kind, kinds.REPLY)
        self.core.pass_time(8)
        self.ann.take()
        self.ann.send(kinds.PUBLISH, "room.1", b"x", seq=0)
        self.assertEqual(bodies(self.ann), [b"x"])
        self.core.pass_time(3)
        (over,) = self.ann.take(kinds.UNSUBSCRIBE)
        self.assertEqual((over.name, over.get(kinds.ERROR_CODE)), ("room.1", errors.Expired.code))
        self.ann.send(kinds.PUBLISH, "room.1", b"x", seq=0)
        self.assertEqual((bodies(self.ann), len(self.core.router.channels.permits)), ([], 0))

    def test_token_for_other_channel_or_user_is_refused(self) -> None:
        """Another channel's, or another user's; and who has left is told nothing."""
        self.assertEqual(outcome(self.ask("ann room.2 10"))[0], errors.Denied.code)
        self.assertEqual(outcome(self.ask("bob room.1 10"))[0], errors.Denied.code)
        self.ask("ann room.1 10")
        self.ann.send(kinds.UNSUBSCRIBE, "room.1")
        self.ann.take()
        self.core.pass_time(12)
        self.assertEqual(self.ann.take(kinds.UNSUBSCRIBE), [])


class Wills(SynchronousTestCase):
    """What a client of relay's protocol leaves to be published."""

    def setUp(self) -> None:
        self.core = Core(Config(limits=Limits(will_bytes_max=1000)))

    def left(self, **more: Any) -> Guest:
        """A client that has left one, and another that hears of it."""
        self.eve = self.core.guest("eve")
        self.eve.send(kinds.SUBSCRIBE, "gone")
        ann = self.core.guest("ann", features=("resume",))
        self.assertEqual(ann.answer(ann.send(kinds.WILL, "gone", b"ann", **more)).kind, kinds.REPLY)
        return ann

    def test_will_is_published_after_its_delay(self) -> None:
        """At once, after a time, or at the end of the session."""
        for more, seconds in (({"delay_ms": 0}, 0.0), ({"delay_ms": 5000}, 5.2), ({}, 30.2)):
            self.left(**more).vanish()
            if seconds:
                self.core.pass_time(seconds - 0.5)
                self.assertEqual(bodies(self.eve), [], more)
                self.core.pass_time(0.6)
            self.assertEqual(bodies(self.eve), [b"ann"], more)
            self.core.pass_time(40)
            self.assertEqual(bodies(self.eve), [], more)

    def test_goodbye_or_cancellation_suppresses_will(self) -> None:
        """Not after a goodbye, nor when it was taken back; a goodbye that asks to come back is none."""
        for goodbye, published in ((Goodbye(kinds.NORMAL), []), (Goodbye(kinds.NORMAL, reconnect=True), [b"ann"])):
            ann = self.left()
            ann.send(kinds.GOODBYE, "", {"reason": 1, "reconnect": goodbye.reconnect}, seq=0)
            self.core.pass_time(40)
            self.assertEqual(bodies(self.eve), published)
        ann = self.left()
        ann.send(kinds.WILL)
        ann.vanish()
        self.core.pass_time(40)
        self.assertEqual((bodies(self.eve), self.core.sessions.wills._left), ([], {}))

    def test_denied_or_oversized_will_is_refused(self) -> None:
        """Where the client may not publish, and what is too large; it is asked again when it is published."""
        ann = self.core.guest("ann")
        refused = ann.answer(ann.send(kinds.WILL, "gone", bytes(1000)))
        self.assertEqual(outcome(refused)[0], errors.LimitExceeded.code)
        self.assertIn(b"limits.will_bytes_max", refused.body)
        self.core.permit = Permit(publish=("a",))
        ann = self.core.guest("ann")
        self.assertEqual(outcome(ann.answer(ann.send(kinds.WILL, "gone", b"x")))[0], errors.Denied.code)
        self.core.permit = EVERYTHING
