"""Tests for encoding Raft messages and configuration changes: round trips, and rejection of invalid input."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.raft.codec import decode_conf_change, decode_message, encode_conf_change, encode_message
from relay.cluster.raft.errors import CodecError
from relay.cluster.raft.types import (
    ENTRY_CONF_CHANGE,
    ENTRY_CONF_CHANGE_V2,
    LOCAL_APPLY_THREAD,
    LOCAL_MESSAGES,
    MESSAGE_NAMES,
    MSG_APP,
    MSG_FORGET_LEADER,
    MSG_HEARTBEAT,
    MSG_HUP,
    MSG_PROP,
    MSG_STORAGE_APPEND,
    ConfChange,
    ConfChangeSingle,
    ConfChangeV2,
    ConfState,
    Entry,
    Message,
    Snapshot,
)

number = st.one_of(st.integers(0, 200), st.integers(0, 2**64 - 1))
data = st.binary(max_size=20)
ids = st.lists(number, max_size=3).map(tuple)
entry = st.builds(Entry, st.integers(0, 2), number, number, data)
snapshot = st.builds(Snapshot, data, number, number, st.builds(ConfState, ids, ids, ids, ids, st.booleans()))
kinds = [kind for kind in range(len(MESSAGE_NAMES)) if kind not in LOCAL_MESSAGES and kind != MSG_FORGET_LEADER]


@st.composite
def messages(draw: st.DrawFn) -> Message:
    """Generate any message that may be sent over the network."""
    kind = draw(st.sampled_from(kinds))
    index = draw(st.integers(0, 2**63))
    content = tuple(draw(st.lists(entry, max_size=3)))
    if kind == MSG_APP:
        content = tuple(Entry(e.type, e.term, index + 1 + position, e.data) for position, e in enumerate(content))
    return Message(
        kind,
        to=draw(number),
        from_=draw(number),
        term=draw(number),
        log_term=draw(number),
        index=index,
        entries=content,
        commit=draw(number),
        vote=draw(number),
        reject=draw(st.booleans()),
        reject_hint=draw(number),
        context=draw(data),
        snapshot=draw(st.none() | snapshot),
    )


class MessageTests(SynchronousTestCase):
    @settings(max_examples=60)
    @given(messages())
    def test_messages_round_trip(self, message: Message) -> None:
        encoded = encode_message(message)
        self.assertEqual(decode_message(encoded), message)
        self.assertEqual(decode_message(memoryview(b"x" + encoded + b"y")[1:-1]), message)

    @settings(max_examples=100)
    @given(st.binary(max_size=60))
    def test_garbage_decodes_or_raises_codec_error(self, garbage: bytes) -> None:
        try:
            message = decode_message(garbage)
        except CodecError:
            return
        self.assertEqual(decode_message(encode_message(message)), message)

    @settings(max_examples=100)
    @given(messages(), st.data())
    def test_corrupt_message_decodes_or_raises_codec_error(self, message: Message, choice: st.DataObject) -> None:
        encoded = bytearray(encode_message(message))
        position = choice.draw(st.integers(0, len(encoded) - 1))
        encoded[position] ^= choice.draw(st.integers(1, 255))
        for damaged in (bytes(encoded), bytes(encoded[:position])):
            try:
                decode_message(damaged)
            except CodecError:
                continue

    def test_what_does_not_cross_the_network(self) -> None:
        """Local messages, messages with responses and unknown kinds are refused."""
        good = encode_message(Message(MSG_HEARTBEAT, to=1, from_=2, term=3))
        for kind in (*LOCAL_MESSAGES, MSG_FORGET_LEADER, len(MESSAGE_NAMES), 127):
            self.assertRaises(CodecError, decode_message, good[:1] + bytes([kind]) + good[2:])
        self.assertRaises(CodecError, decode_message, good[:-1] + b"\x91" + good)
        for local_message in (Message(MSG_HUP), Message(MSG_STORAGE_APPEND, to=LOCAL_APPLY_THREAD, from_=1)):
            self.assertRaises(AssertionError, encode_message, local_message)

    def test_entries_of_an_append_follow_each_other(self) -> None:
        for indexes in ((6,), (5, 7), (5, 5)):
            entries = tuple(Entry(term=1, index=index) for index in indexes)
            self.assertRaises(
                CodecError,
                decode_message,
                encode_message(Message(MSG_APP, to=1, from_=2, term=3, log_term=1, index=4, entries=entries)),
            )

    def test_entries_are_of_a_known_kind(self) -> None:
        message = Message(MSG_PROP, to=1, from_=2, entries=(Entry(type=3),))
        self.assertRaises(CodecError, decode_message, encode_message(message))

    def test_a_large_claim_costs_nothing(self) -> None:
        """A huge length prefix without the data is refused at once."""
        self.assertRaises(CodecError, decode_message, b"\xdd\xff\xff\xff\xff")
        start = encode_message(Message(MSG_APP))[:7]
        self.assertRaises(CodecError, decode_message, start[:7] + b"\xdd\xff\xff\xff\xff")

    def test_deep_nesting_does_not_exhaust_stack(self) -> None:
        head = encode_message(Message(MSG_HEARTBEAT))[:-1]
        self.assertRaises(CodecError, decode_message, (head + b"\x91") * 20000 + head + b"\x90")


class ConfChangeTests(SynchronousTestCase):
    @settings(max_examples=60)
    @given(
        st.one_of(
            st.builds(ConfChange, st.integers(0, 3), number, data),
            st.builds(
                ConfChangeV2,
                st.integers(0, 2),
                st.lists(st.builds(ConfChangeSingle, st.integers(0, 3), number), max_size=3).map(tuple),
                data,
            ),
        )
    )
    def test_conf_changes_round_trip(self, change: ConfChange | ConfChangeV2) -> None:
        kind, payload = encode_conf_change(change)
        self.assertEqual(decode_conf_change(Entry(kind, 1, 1, payload)), change)

    def test_empty_change_has_no_payload(self) -> None:
        self.assertEqual(encode_conf_change(None), (ENTRY_CONF_CHANGE_V2, b""))
        self.assertEqual(decode_conf_change(Entry(ENTRY_CONF_CHANGE_V2)), ConfChangeV2())
        self.assertEqual(decode_conf_change(Entry(ENTRY_CONF_CHANGE)), ConfChange())

    @settings(max_examples=60)
    @given(st.sampled_from([ENTRY_CONF_CHANGE, ENTRY_CONF_CHANGE_V2]), st.binary(max_size=20))
    def test_garbage_decodes_or_raises_codec_error(self, kind: int, garbage: bytes) -> None:
        try:
            change = decode_conf_change(Entry(kind, 1, 1, garbage))
        except CodecError:
            return
        self.assertEqual(encode_conf_change(change)[0], kind)

    def test_unknown_steps_and_transitions(self) -> None:
        for change in (ConfChange(4, 1), ConfChangeV2(3), ConfChangeV2(0, (ConfChangeSingle(4, 1),))):
            kind, payload = encode_conf_change(change)
            self.assertRaises(CodecError, decode_conf_change, Entry(kind, 1, 1, payload))
