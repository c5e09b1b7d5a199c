"""Tests for routing calls to specific providers by label or bound key, on one node and across nodes."""

from __future__ import annotations

from typing import Any

import msgspec

from relay import errors
from relay.config import Config, Limits
from relay.test.support.clusters.message_cases import CallTestCase
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.message import Message

SHARED = {"policy": "round_robin"}


class RouteTests(CallTestCase):
    def call_counts(self, providers: list[FakeClient], **more: Any) -> list[int]:
        """Make twelve calls, and return how many each provider received."""
        for _ in range(12):
            self.pull(**more)
        return [len(provider.receive(kinds.PULL)) for provider in providers]

    def bind(self, guest: FakeClient, key: str = "42", action: str = "bind") -> Message:
        return self.ask(guest, kinds.PULL, f"$route.{action}", {"procedure": "add", "key": key})

    def test_labelled_call_reaches_only_matching_providers(self):
        labels: tuple[list[str], ...] = ([], ["new"], ["new", "eu"], [], ["new"], ["eu"])
        providers = [
            self.provider(1 + index // 2, labels=provider_labels, **SHARED)
            for index, provider_labels in enumerate(labels)
        ]
        self.assertEqual(self.call_counts(providers, label="new"), [0, 4, 4, 0, 4, 0])
        self.assertEqual(self.call_counts(providers, label="eu"), [0, 0, 6, 0, 0, 6])
        self.assertEqual(self.call_counts(providers), [2] * 6)

        for provider in (providers[2], providers[5]):
            self.ask(provider, kinds.UNREGISTER, "add")
        refused = self.ann.reply_to(self.pull(label="eu"))
        self.assertEqual(self.code(refused), errors.NoProvider.code)
        self.assertIn(b"with the label eu", refused.body)

    def test_bound_key_routes_to_its_owner(self):
        providers = [self.provider(node, **SHARED) for node in (1, 1, 2, 2)]
        self.assertEqual([self.code(self.bind(providers[at], key)) for at, key in ((1, "a"), (3, "b"))], [None] * 2)
        self.assertEqual(self.call_counts(providers, ordering_key="a"), [0, 12, 0, 0])
        self.assertEqual(self.call_counts(providers, ordering_key="b"), [0, 0, 0, 12])
        self.ask(self.ann, kinds.PUSH, "add", b"x", ordering_key="b")
        self.assertEqual([len(provider.receive(kinds.PUSH)) for provider in providers], [0, 0, 0, 1])
        self.assertEqual(self.call_counts(providers, ordering_key="c"), [3] * 4)
        self.assertEqual([self.code(self.bind(providers[at], "b")) for at in (0, 2)], [errors.Conflict.code] * 2)

        self.bind(providers[1], "a", "unbind")
        self.assertEqual(self.call_counts(providers, ordering_key="a"), [3] * 4)

        providers[3].disconnect()
        self.all.settle()
        self.assertIsNone(self.code(self.bind(providers[0], "b")))

    def test_binding_survives_disconnect_and_migration(self):
        other = self.provider(1, **SHARED)
        room = FakeClient(self.all.cores[2])
        room.send(kinds.HELLO, "", {"features": ["resume"]}, seq=0)
        self.all.settle()
        welcome = msgspec.json.decode(room.inbox.pop().body)
        self.ask(room, kinds.REGISTER, "add", {"labels": ["new"], **SHARED})
        self.bind(room)

        room.disconnect()
        self.assertEqual(self.code(self.ann.reply_to(self.pull(ordering_key="42"))), errors.Unavailable.code)

        back = FakeClient(self.all.cores[3])
        resume = {"session": welcome["session"], "secret": welcome["secret"], "received": 2}
        back.send(kinds.HELLO, "", {"features": ["resume"], "resume": resume}, seq=0)
        self.all.settle(0.2)
        self.assertEqual(self.call_counts([other, back], ordering_key="42"), [0, 12])
        self.assertEqual(self.call_counts([other, back], label="new"), [0, 12])

    def test_one_of_simultaneous_claims_wins(self):
        providers = [self.provider(node, **SHARED) for node in (1, 2, 3)]
        route = {"procedure": "add", "key": "42"}
        for kind, name, body in ((kinds.PULL, "$route.bind", route), (kinds.REGISTER, "one", {})):
            seqs = [provider.send(kind, name, body) for provider in providers]
            self.all.settle()
            codes = [self.code(provider.reply_to(seq)) for provider, seq in zip(providers, seqs, strict=True)]
            self.assertEqual(codes, [errors.Conflict.code, errors.Conflict.code, None])
        self.assertEqual(self.call_counts(providers, ordering_key="42"), [0, 0, 12])
        self.assertEqual(self.call_counts(providers, name="one"), [0, 0, 12])

    def test_newer_binding_wins_after_partition(self):
        providers = [self.provider(node, **SHARED) for node in (1, 2)]
        self.bind(providers[0])
        self.all.partition(1)
        self.all.settle(1)
        self.bind(providers[1])
        self.all.join(1)
        self.all.settle(0.1)
        self.assertEqual(self.call_counts(providers, ordering_key="42"), [0, 12])

    def test_invalid_key_binding_is_refused(self):
        self.cluster(config=Config(limits=Limits(routes_max=1)))
        room = self.provider(1)
        answers = [
            self.bind(self.all.connect(1, "eve")),
            self.ask(room, kinds.PULL, "$route.bind", {"key": 1}),
            self.bind(room, "a", "unbind"),
            self.bind(room, "a"),
            self.bind(room, "a"),
            self.bind(room, "b"),
        ]
        expected = [
            errors.NotFound.code,
            errors.BadBody.code,
            errors.NotFound.code,
            None,
            None,
            errors.LimitExceeded.code,
        ]
        self.assertEqual([self.code(answer) for answer in answers], expected)
