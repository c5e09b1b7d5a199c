"""Tests which of a client's waiting pushes with the flag ``latest`` supersede each other."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.client.protocol.resume_buffer import UnackedFrame
from relay.client.protocol.stale_messages import find_stale_frames
from relay.wire import kinds
from relay.wire.message import Message

TARGETS = (
    None,
    {kinds.USER: "a"},
    {kinds.USER: "b"},
    {kinds.USER: "a", kinds.DEVICE: "phone"},
    {kinds.SESSION: "a"},
    {kinds.PROCEDURE: "a"},
    {kinds.PROCEDURE: "a", kinds.PROVIDER: "b"},
    {kinds.ALL: True},
    {kinds.QUEUE: "a"},
)


def push_to_each_target():
    return [UnackedFrame(Message(kinds.PUSH, "move", flags=kinds.LATEST, fields=target), size=1) for target in TARGETS]


class SupersededPushTests(SynchronousTestCase):
    def test_pushes_to_different_targets_are_all_kept(self):
        self.assertEqual(find_stale_frames(push_to_each_target(), now=0), set())

    def test_newer_push_to_the_same_target_supersedes(self):
        older = push_to_each_target()
        newer = push_to_each_target()
        self.assertEqual(find_stale_frames(older + newer, now=0), set(older))
