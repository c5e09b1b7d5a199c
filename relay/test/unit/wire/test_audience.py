"""Tests for publications addressed to a subset of subscribers (``relay.wire.audience``), including across nodes."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING
from relay.core.channels.channels import without_storing
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.dialects.wamp.broker import audience_of
from relay.dialects.wamp.messages import PublishOptions
from relay.test.support.clusters.message_cases import HISTORY_CONFIG, MessageTestCase
from relay.wire import kinds, names
from relay.wire.audience import Audience, AudienceList, number_of
from relay.wire.message import Message


class Subscriber(msgspec.Struct):
    """The parts of a session that an audience reads."""

    id: str
    user: str
    own_role: str = ""

    @property
    def identity(self) -> Identity:
        return Identity(self.user, "default", permissions_for(EVERYTHING, self.user), "test", authrole=self.own_role)


class WampOptionTests(SynchronousTestCase):
    def test_exclude_and_eligible_lists_combine(self) -> None:
        """A subscriber must be on every ``eligible`` list and on no ``exclude`` list."""
        ann = Subscriber("s1", "ann")
        eve = Subscriber("s2", "eve")
        guest = Subscriber("s3", "")
        boss = Subscriber("s4", "boss", "admin")
        ann_id = number_of("s1")
        cases: list[tuple[dict[str, Any], str]] = [
            ({"exclude": [ann_id]}, "eve,,boss"),
            ({"eligible": [ann_id]}, "ann"),
            ({"eligible": []}, "none"),
            ({"exclude_authid": ["eve"]}, "ann,,boss"),
            ({"eligible_authid": ["ann", "eve"]}, "ann,eve"),
            ({"exclude_authrole": ["anonymous"]}, "ann,eve,boss"),
            ({"eligible_authrole": ["anonymous"]}, ""),
            ({"eligible_authrole": ["admin", "anonymous"]}, ",boss"),
            ({"exclude_authrole": ["admin"]}, "ann,eve,"),
            ({"exclude_authrole": ["user"]}, ",boss"),
            ({"eligible_authrole": ["nosuch"]}, "none"),
            ({"exclude": [ann_id], "eligible_authrole": ["user"]}, "eve"),
        ]

        for options, expected in cases:
            audience = audience_of(PublishOptions(**options))
            assert audience is not None
            decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(audience), type=Audience)
            for includes in (audience, decoded):
                users = [session.user for session in (ann, eve, guest, boss) if includes(session)]
                self.assertEqual(",".join(users) if users else "none", expected, options)

        for nothing in (PublishOptions(), PublishOptions(exclude=[], exclude_authid=[], exclude_authrole=[])):
            self.assertIsNone(audience_of(nothing))

    def test_stored_list_of_logged_in_sessions_is_read(self) -> None:
        audience = msgspec.convert([[[3, True, [True]]]], Audience)
        sessions = Subscriber("s1", "ann"), Subscriber("s2", ""), Subscriber("s3", "boss", "admin")
        self.assertEqual([audience(session) for session in sessions], [True, False, False])

    def test_unknown_audience_excludes_everyone(self) -> None:
        for wanted in (True, False):
            self.assertFalse(Audience((AudienceList(77, wanted, frozenset((1,))),))(Subscriber("s1", "ann")))


class AudienceInClusterTests(MessageTestCase):
    def test_audience_applies_across_nodes(self) -> None:
        cluster = self.cluster(3, HISTORY_CONFIG)
        ann, bob, eve = (cluster.connect(node, user) for node, user in enumerate(("ann", "bob", "eve"), 1))
        local_eve = cluster.connect(1, "eve")
        audience = Audience((AudienceList(2, True, frozenset(("eve",))),))

        for seq, name in enumerate(("plain", "mem.1", "disk.1"), 100):
            for guest in (ann, bob, eve, local_eve):
                self.ask(guest, kinds.SUBSCRIBE, name)
                guest.receive()
            ann.connection.receive(Message(kinds.PUBLISH, name, b"x", seq=seq, fields={kinds.AUDIENCE: audience}))
            for _ in range(3):
                cluster.settle()
                for core in cluster.cores.values():
                    core.store()
            self.assertEqual(ann.reply_to(seq).get(kinds.REACHED), 2, name)
            bodies = [self.bodies(guest, kinds.EVENT) for guest in (ann, bob, eve, local_eve)]
            self.assertEqual(bodies, [[], [], [b"x"], [b"x"]], name)

    def test_remote_shared_subscription_gets_what_skips_the_history_unless_it_is_restricted(self) -> None:
        cluster = self.cluster(2, HISTORY_CONFIG)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, f"{names.GROUP_PREFIX}workers.mem.1")
        only_ann = Audience((AudienceList(2, True, frozenset(("ann",))),))
        for body, fields in ((b"restricted", {kinds.AUDIENCE: only_ann}), (b"public", None)):
            publication = Message(kinds.PUBLISH, "mem.1", body, fields=fields)
            ann.connection.receive(without_storing(HISTORY_CONFIG.channels[0], publication))
        cluster.settle()
        self.assertEqual(self.bodies(bob, kinds.EVENT), [b"public"])

    def test_local_predicate_reaches_no_remote_node(self) -> None:
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")
        ann.connection.receive(Message(kinds.PUBLISH, "a", seq=7, fields={kinds.AUDIENCE: lambda session: True}))
        cluster.settle()
        self.assertEqual((ann.reply_to(7).get(kinds.REACHED), self.bodies(bob, kinds.EVENT)), (0, []))
