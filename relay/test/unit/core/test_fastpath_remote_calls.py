"""Tests which calls between nodes take the C fast path (``remote_calls.c``), and that it behaves like Python."""

from __future__ import annotations

import gc
import random
import sys
import tracemalloc

import msgspec

from relay import errors
from relay.config import Config, Limits
from relay.core.rpc.remote_calls import CANCEL_S
from relay.internode import codec
from relay.internode.codec import encode, message_record
from relay.test.campaigns.fastpath_fuzz import NARROW, Sampler
from relay.test.support.fixtures.fastpath import REMOTE_PUSH, CallsCase, request_with, session_of
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message

METADATA = {"trace": "é"}


class OutboundTests(CallsCase):
    def test_calls_and_replies_take_the_fast_path(self):
        for form in ("tcp", "ws", "browser"):
            self.connect_clients(form)
            options = ({}, {"deadline_ms": 500}, {"deadline_ms": 500}, {"deadline_ms": 10**9}, {"metadata": METADATA})
            calls = [self.pull("far", b"%d" % number, **fields) for number, fields in enumerate(options)]
            calls = [msgspec.structs.replace(message, codec=kinds.JSON) for message in calls]
            self.assertEqual(self.ann_sends(*calls), 0)
            self.assertEqual(self.eve_replies(metadata=METADATA), 0)
            got = [(message.seq, message.body, message.get(kinds.METADATA)) for message in self.ann.take()]
            self.assertEqual(got, [(message.seq, message.body, METADATA) for message in calls])
            self.assert_nothing_is_pending()

    def test_local_provider_takes_the_fast_path(self):
        self.assertEqual(self.ann_sends(self.pull(), self.pull(), self.pull("far"), self.pull()), 0)
        self.assertEqual(self.bob_sends(*self.answers(self.bob)), 0)
        self.assertEqual((len(self.ann.take()), len(self.eve_receives())), (3, 1))

    def test_every_policy_chooses_among_nodes_as_python_does(self):
        for policy in ("round_robin", "random", "least_pending", "weighted", "sticky", "first", "last"):
            self.connect_clients(policy=policy)
            self.eve_sends(kinds.REGISTER, "add", {"policy": policy})
            self.eve_receives()
            self.assertEqual(self.ann_sends(*(self.pull(metadata=METADATA) for _ in range(8))), 0)
            self.assertEqual(len(self.bob.take()) + len(self.eve_receives()), 8)

    def test_provider_that_needs_python_gets_its_turns(self):
        self.connect_clients(bob="json")
        self.eve_sends(kinds.REGISTER, "add", {"policy": "round_robin"})
        self.eve_receives()
        self.assertEqual(self.ann_sends(*(self.pull() for _ in range(8))), 8)
        self.assertEqual((len(self.bob.take()), len(self.eve_receives())), (4, 4))

    def test_remote_pattern_provider(self):
        self.eve_sends(kinds.REGISTER, "any.*", {})
        self.eve_receives()
        self.assertEqual((self.ann_sends(self.pull("any.thing")), self.eve_replies()), (0, 0))
        self.assertEqual([message.kind for message in self.ann.take()], [kinds.REPLY])

    def test_deadline_and_cancellation_reach_the_provider(self):
        late = self.pull("far", deadline_ms=100)
        cancelled = self.pull("far")
        self.ann_sends(late, cancelled, Message(kinds.CANCEL, seq=cancelled.seq))
        self.wait(0.2)
        self.assertEqual(self.error_names(), ["cancelled", "deadline"])
        self.assertEqual([message.kind for message in self.eve_receives()], [kinds.PULL] * 2 + [kinds.CANCEL] * 2)
        self.assert_nothing_is_pending()

    def test_lost_link_fails_the_call(self):
        self.ann_sends(self.pull("far"))
        self.twins.both(lambda side: self.nodes[side].cluster.partition(2))
        self.agree()
        self.assertEqual(self.error_names(), ["provider_lost"])
        self.assert_nothing_is_pending()

    def test_errors_and_partial_replies_take_the_python_path(self):
        self.ann_sends(self.pull("far"), self.pull("far"))
        first, second = self.eve_receives()
        self.assertEqual(self.eve_sends(kinds.ERROR, seq=first.seq), 1)
        self.assertEqual(self.eve_sends(kinds.REPLY, seq=second.seq, flags=kinds.MORE), 1)
        self.assertEqual(self.eve_sends(kinds.REPLY, seq=second.seq), 0)
        self.assertEqual([message.kind for message in self.ann.take()], [kinds.ERROR, kinds.REPLY, kinds.REPLY])
        self.assert_nothing_is_pending()

    def test_call_is_retried_if_the_provider_has_left(self):
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].held.add(2))
        self.assertEqual(self.ann_sends(self.pull("far", b"again", metadata=METADATA)), 0)
        self.eve_sends(kinds.UNREGISTER, "far")
        self.bob_sends(request_with(kinds.REGISTER, "far"))

        for linked in self.nodes.values():
            linked.cluster.transports[1].held.clear()
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].carry(2))
        self.agree()
        calls = [
            (message.body, message.get(kinds.METADATA)) for message in self.bob.take() if message.kind == kinds.PULL
        ]
        self.assertEqual(calls, [(b"again", METADATA)])

    def test_permissions_and_limits_apply(self):
        self.connect_clients(config=Config(limits=Limits(pending_pulls_max=3)))
        self.assertEqual(self.ann_sends(*(self.pull("far") for _ in range(4))), 1)
        self.assertEqual((self.error_names(), len(self.eve_receives())), (["limit"], 3))

        self.twins.both(lambda side: setattr(side.core, "permit", NARROW))
        narrow = self.twins.client("tcp", "max")
        narrow.send(self.pull("far"))
        self.agree()
        self.assertEqual((narrow.take()[-1].get(kinds.ERROR_NAME), self.eve_receives()), ("denied", []))

    def test_congested_link_pauses_the_caller(self):
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].held.add(2))
        self.assertEqual([self.ann_sends(self.pull("far", b"1" * 3000)) for _ in range(2)], [0, 0])
        self.assertEqual(self.node.exchange.remote_nodes.backpressure.pause_count, 1)

    def test_reply_to_a_sampled_call_is_observed(self):
        self.connect_clients(alone=True)
        Sampler(self.twins.sides[0].core.hub)
        self.assertEqual((self.ann_sends(*(self.pull("far") for _ in range(9))), self.eve_replies()), (1, 1))


def call_record(number, name="add", deadline_ms=1000, **changes):
    message = msgspec.structs.replace(REMOTE_PUSH, kind=kinds.PULL, name=name, **changes)
    target = encode(Target(internode.PROCEDURE, name, deadline_ms=deadline_ms))
    return message_record(b"default", message, target, number, codec.PULL)


class InboundTests(CallsCase):
    def test_calls_and_replies_take_the_fast_path(self):
        for form in ("tcp", "ws", "browser"):
            self.connect_clients(bob=form)
            self.assertEqual(self.eve_sends(kinds.PULL, "add", b"1", deadline_ms=500, metadata=METADATA), 0)
            self.assertEqual([message.get(kinds.FROM_USER) for message in self.bob.got], ["eve"])
            self.assertEqual(self.bob_sends(*(Message(kinds.REPLY, seq=message.seq) for message in self.bob.take())), 0)
            self.assertEqual([message.kind for message in self.eve_receives()], [kinds.REPLY])
            self.assert_nothing_is_pending()

    def test_several_providers_take_turns(self):
        self.ann_sends(request_with(kinds.REGISTER, "add", policy="round_robin"))
        self.assertEqual(self.arrive(*map(call_record, range(1, 7))), 0)
        self.assertEqual([len(self.answers(provider)) for provider in (self.ann, self.bob)], [3, 3])

    def test_other_calls_take_the_python_path_in_order(self):
        records = (
            call_record(1),
            call_record(2, flags=kinds.UNORDERED),
            call_record(3, "nobody"),
            call_record(4, "own.echo"),
            call_record(5, fields={kinds.LABEL: "x"}),
            call_record(6),
        )
        self.assertEqual(self.arrive(*records), 4)
        self.assertEqual([message.flags for message in self.bob.take()], [0, kinds.UNORDERED, 0])

    def test_cancellation_lost_link_and_deadline_reach_the_provider(self):
        self.eve_sends(kinds.PULL, "add", seq=70)
        self.eve_sends(kinds.CANCEL, seq=70)
        self.arrive(call_record(99, deadline_ms=100))
        self.wait(CANCEL_S + 0.2)
        self.eve_sends(kinds.PULL, "add")
        self.twins.both(lambda side: self.nodes[side].cluster.partition(2))
        self.agree()
        self.assertEqual([message.kind for message in self.bob.take()], [kinds.PULL, kinds.CANCEL] * 3)
        self.assert_nothing_is_pending()

    def test_lost_provider_fails_the_call(self):
        self.eve_sends(kinds.PULL, "add")
        self.twins.both(lambda side: session_of(side, "bob").close(kinds.NORMAL))
        self.agree()
        self.assertEqual([message.get(kinds.ERROR_CODE) for message in self.eve_receives()], [errors.ProviderLost.code])
        self.assert_nothing_is_pending()

    def test_limit_of_pending_calls_applies(self):
        self.connect_clients(config=Config(limits=Limits(pending_pulls_max=3)))
        self.assertEqual((self.arrive(*map(call_record, range(1, 6))), len(self.bob.take())), (2, 3))


class SafetyTests(CallsCase):
    def test_corrupted_records_have_the_same_effect(self):
        rng = random.Random(2)
        call = call_record(1, fields={kinds.DEADLINE_MS: 9})
        for at in range(len(call)):
            self.arrive(corrupt(call, at, rng))
            self.bob_sends(*self.answers(self.bob))

        for number in range(1, 30):
            self.ann_sends(self.pull("far"))
            reply = message_record(codec.NO_REALM, Message(kinds.REPLY, "", b"2"), b"", number, codec.REPLY)
            self.arrive(corrupt(reply, number - 1, rng))
            self.arrive(reply)
        self.assertEqual(session_of(self.twins.sides[0], "ann").outgoing_calls, {})

    def test_no_leak(self):
        self.connect_clients(resume=False, alone=True)
        ann, bob = (session_of(self.twins.sides[0], user) for user in ("ann", "bob"))
        link = self.node.exchange.remote_nodes.calls.link_to(self.node.exchange.peers.by_node[2])
        held = (ann, bob, ann.sender, ann.hub, link, link.replies, link.outgoing)

        def measure():
            for _ in range(4):
                self.ann_sends(*(self.pull("far", deadline_ms=900, metadata=METADATA) for _ in range(20)))
                self.eve_replies()
                self.arrive(*map(call_record, range(1000, 1020)))
                self.bob_sends(*self.answers(self.bob))
                self.ann.take()
                self.node.eve.peer.sent.clear()
            gc.collect()
            return tracemalloc.get_traced_memory()[0], [sys.getrefcount(tracked) for tracked in held]

        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(5):
            before, counts = measure()
        after, later = measure()
        self.assertLess(after - before, 2000)  # a small object for each of 80 calls would be 2560
        self.assertEqual(later, counts)


def corrupt(record, at, rng):
    return record[:at] + bytes((rng.choice((0, 255, record[at] ^ 1, record[at] + 1 & 255)),)) + record[at + 1 :]
