"""Base test cases with three nodes that route messages and calls."""

from __future__ import annotations

from collections import Counter
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.message import Message


class MessageTestCase(SynchronousTestCase):
    """Provides helpers for a ``MessageCluster``, which has three nodes by default."""

    def cluster(self, *args: Any, **more: Any) -> MessageCluster:
        self.all = MessageCluster(*args, **more)
        return self.all

    def ask(self, guest: FakeClient, kind: int, name: str, body: object = None, **more: Any) -> Message:
        """Send a request, and return its reply or error."""
        seq = guest.send(kind, name, body, **more)
        self.all.settle()
        for core in self.all.cores.values():
            core.store()
        return guest.reply_to(seq)

    def bodies(self, guest: FakeClient, *wanted: int) -> list[bytes]:
        """Return the bodies of the received messages of these kinds, and clear all messages."""
        return [message.body for message in guest.receive(*wanted)]


HISTORY_CONFIG = Config(
    channels=(
        ChannelRule(pattern="mem.**", history=ChannelHistory(kind="memory")),
        ChannelRule(pattern="disk.**", history=ChannelHistory(kind="durable")),
    )
)


class CallTestCase(MessageTestCase):
    """Three nodes, with the caller ``ann`` on node 1."""

    def setUp(self):
        self.cluster()
        self.ann = self.all.connect(1, "ann")
        self.session = self.ann.connection.session

    def provider(self, node: int, name: str = "add", user: str = "", **options: Any) -> FakeClient:
        """Connect a client that provides the procedure ``name``."""
        guest = self.all.connect(node, user or f"p{node}")
        answer = self.ask(guest, kinds.REGISTER, name, options)
        self.assertEqual(answer.kind, kinds.REPLY, answer.body)
        guest.inbox.clear()
        return guest

    def pull(self, name: str = "add", body: bytes = b"?", **more: Any) -> int:
        """Send a call as Ann, deliver it, and return its sequence number."""
        seq = self.ann.send(kinds.PULL, name, body, **more)
        self.all.settle()
        return seq

    def code(self, answer: Message) -> int | None:
        """Return an error's code, or None for a reply."""
        code: int | None = answer.get(kinds.ERROR_CODE)
        return code

    def reply(self, provider: FakeClient, call: Message, body: bytes = b"!", **more: Any) -> None:
        """Reply to a call, and deliver the reply."""
        provider.send(kinds.REPLY, "", body, seq=call.seq, **more)
        self.all.settle()

    def assert_no_pending_calls(self) -> None:
        """Assert that no node has a pending call."""
        for node, messages in self.all.messages.items():
            self.assertEqual(len(messages.remote_nodes.calls), 0, node)
            self.assertEqual(messages.remote_nodes.providers.in_flight, Counter())
        self.assertEqual((self.session.outgoing_calls, self.session.pending_call_bytes), ({}, 0))
