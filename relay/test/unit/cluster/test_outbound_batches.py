"""Tests for how Raft messages to one node are combined before they are sent."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import decode_raft
from relay.cluster.multiraft.outbound import PeerBatches
from relay.cluster.raft.types import MSG_APP, MSG_APP_RESP, MSG_VOTE_RESP, Entry, Message, entries_size

TERM = 3
PEER = 2


def append(after: int, count: int, commit: int = 0) -> Message:
    entries = tuple(Entry(term=TERM, index=after + 1 + offset, data=b"x" * 100) for offset in range(count))
    return Message(MSG_APP, PEER, 1, TERM, TERM if after > 10 else TERM - 1, after, entries, commit)


def acknowledgement(index: int) -> Message:
    return Message(MSG_APP_RESP, PEER, 1, TERM, 0, index)


class Transport:
    def __init__(self, accepts: bool = True) -> None:
        self.accepts = accepts
        self.sent: list[tuple[int, Message]] = []

    def send(self, node: int, lane: int, frame: bytes) -> bool:
        self.sent += decode_raft(frame)
        return self.accepts


class CombiningTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.transport: Any = Transport()
        self.batches = PeerBatches(self.transport, 1 << 20, entries_size(append(0, 5).entries))

    def sent(self, *messages: Message) -> list[Message]:
        for message in messages:
            self.batches.send(1, message)
        self.assertEqual(self.batches.flush(), [])
        sent = self.transport.sent
        self.transport.sent = []
        return [message for _, message in sent]

    def assert_all_sent(self, *messages: Message) -> None:
        self.assertEqual(self.sent(*messages), list(messages))

    def test_consecutive_appends_are_joined(self) -> None:
        self.assertEqual(self.sent(append(10, 2, 8), append(12, 1, 9), append(13, 2, 10)), [append(10, 5, 10)])

    def test_an_empty_append_passes_on_its_commit_index(self) -> None:
        self.assertEqual(self.sent(append(10, 0, 8), append(10, 2, 9), append(12, 0, 10)), [append(10, 2, 10)])

    def test_a_joined_append_stays_within_the_size_limit(self) -> None:
        self.assertEqual(self.sent(append(10, 3), append(13, 3), append(16, 2)), [append(10, 3), append(13, 5)])

    def test_appends_with_a_gap_an_overlap_or_another_term_stay_apart(self) -> None:
        self.assert_all_sent(append(10, 2), append(13, 1))
        self.assert_all_sent(append(10, 2), append(11, 2))
        self.assert_all_sent(append(10, 2), replace(append(12, 1), term=TERM + 1))

    def test_an_append_does_not_overtake_an_earlier_one(self) -> None:
        self.assert_all_sent(append(10, 2), append(5, 1), append(12, 1))

    def test_an_acknowledgement_replaces_one_that_it_covers(self) -> None:
        self.assertEqual(self.sent(acknowledgement(4), acknowledgement(4), acknowledgement(6)), [acknowledgement(6)])

    def test_other_responses_are_all_sent(self) -> None:
        vote = Message(MSG_VOTE_RESP, PEER, 1, TERM)
        self.assert_all_sent(acknowledgement(6), acknowledgement(4))
        self.assert_all_sent(acknowledgement(4), replace(acknowledgement(6), term=TERM + 1))
        self.assert_all_sent(acknowledgement(4), replace(acknowledgement(5), reject=True), acknowledgement(6))
        self.assert_all_sent(acknowledgement(0), vote, vote)

    def test_nothing_is_combined_with_a_message_that_was_sent(self) -> None:
        self.assert_all_sent(append(10, 2))
        self.assert_all_sent(append(12, 1))

    def test_groups_are_combined_separately(self) -> None:
        for group, message in (1, append(10, 1)), (2, append(11, 1)), (1, append(11, 1)):
            self.batches.send(group, message)
        self.transport.accepts = False
        self.assertEqual(self.batches.flush(), [(PEER, 1), (PEER, 2)])
        self.assertEqual(self.transport.sent, [(1, append(10, 2)), (2, append(11, 1))])
