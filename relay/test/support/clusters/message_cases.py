"""Base test cases with three nodes that route messages and calls."""

from __future__ import annotations

from collections import Counter
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Guest
from relay.wire import kinds
from relay.wire.message import Message


class MessageTestCase(SynchronousTestCase):
    """Three nodes."""

    def cluster(self, *args: Any, **more: Any) -> MessageCluster:
        self.all = MessageCluster(*args, **more)
        return self.all

    def ask(self, guest: Guest, kind: int, name: str, body: object = None, **more: Any) -> Message:
        """A request and its answer."""
        seq = guest.send(kind, name, body, **more)
        self.all.settle()
        for core in self.all.cores.values():
            core.store()
        return guest.answer(seq)

    def bodies(self, guest: Guest, *wanted: int) -> list[bytes]:
        """Of what came."""
        return [message.body for message in guest.take(*wanted)]


KEPT = Config(
    channels=(
        ChannelRule(pattern="mem.**", history=ChannelHistory(kind="memory")),
        ChannelRule(pattern="disk.**", history=ChannelHistory(kind="durable")),
    )
)


class PullTestCase(MessageTestCase):
    """Three nodes; ``ann`` asks, from the first."""

    def setUp(self):
        self.cluster()
        self.ann = self.all.guest(1, "ann")
        self.session = self.ann.connection.session

    def provider(self, node: int, name: str = "add", user: str = "", **options: Any) -> Guest:
        """A session that provides ``name``."""
        guest = self.all.guest(node, user or f"p{node}")
        answer = self.ask(guest, kinds.REGISTER, name, options)
        self.assertEqual(answer.kind, kinds.REPLY, answer.body)
        guest.got.clear()
        return guest

    def pull(self, name: str = "add", body: bytes = b"?", **more: Any) -> int:
        """Ask, and let the question arrive."""
        seq = self.ann.send(kinds.PULL, name, body, **more)
        self.all.settle()
        return seq

    def code(self, answer: Message) -> int | None:
        """The number of an error, or None."""
        found: int | None = answer.get(kinds.ERROR_CODE)
        return found

    def reply(self, provider: Guest, asked: Message, body: bytes = b"!", **more: Any) -> None:
        """Answer, and let it arrive."""
        provider.send(kinds.REPLY, "", body, seq=asked.seq, **more)
        self.all.settle()

    def nothing_is_left(self) -> None:
        """No node waits for anything."""
        for node, messages in self.all.messages.items():
            self.assertEqual(len(messages.delivery.calls), 0, node)
            self.assertEqual(messages.delivery.providers.in_flight, Counter())
        self.assertEqual((self.session.calls, self.session.asked_bytes), ({}, 0))
