"""Tests that a payload full of tiny values is converted between WAMP's serializers with little work."""

import sys

import cbor2
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.wamp import originals
from relay.dialects.wamp.serializers import CBOR, MSGPACK
from relay.dialects.wamp.transports import CborMessage
from relay.test.support.samples.wamp_codes import PUBLISH
from relay.wire import kinds
from relay.wire.message import Message

COUNT = 1000
UNUSUAL = [b"", 2.0**32, {1: 1}]
"""These values need a conversion in Python, and the original must be kept."""


def receive(serializer, args):
    request = serializer.read(serializer.encode([PUBLISH, 1, {}, "topic", args]))
    body, codec, original = serializer.body(request.args, request.kwargs)
    return Message(kinds.EVENT, "topic", body, codec, fields=originals.attached(None, serializer, original, 8192))


class ConversionCostTests(SynchronousTestCase):
    def count_calls_per_value(self, function, *args):
        events = []
        previous = sys.getprofile()
        sys.setprofile(lambda frame, event, argument: events.append((event, frame.f_globals.get("__package__"))))
        try:
            function(*args)
        finally:
            sys.setprofile(previous)
        return round(events.count(("call", originals.__package__)) / COUNT)

    def test_each_value_is_visited_once(self):
        for serializer in (MSGPACK, CBOR):
            self.assertEqual(self.count_calls_per_value(receive, serializer, UNUSUAL + [[]] * COUNT), 1)

    def test_newest_original_is_not_converted_again(self):
        for serializer in (MSGPACK, CBOR):
            event = receive(serializer, UNUSUAL + [[]] * COUNT)
            self.assertEqual(self.count_calls_per_value(originals.tail_of, serializer, event), 0)

    def test_newest_and_older_originals_are_sent_alike(self):
        for serializer in (MSGPACK, CBOR):
            event = receive(serializer, UNUSUAL)
            expected = (1, serializer.encode(UNUSUAL))
            self.assertEqual(originals.tail_of(serializer, event), expected)
            receive(serializer, [{2: 2}])
            self.assertEqual(originals.tail_of(serializer, event), expected)

    def test_newest_original_is_ignored_if_a_hook_has_replaced_the_body(self):
        event = msgspec.structs.replace(receive(MSGPACK, UNUSUAL), body=b'{"args":[1,2],"kwargs":{}}')
        self.assertIsNone(originals.tail_of(MSGPACK, event))

    def test_history_entry_is_not_converted_in_advance(self):
        entry = receive(CBOR, UNUSUAL + [b""] * COUNT)
        entry.kind = kinds.REPLY
        entry.flags = kinds.MORE
        entry.fields[kinds.OFFSET] = 1
        self.patch(originals, "tail_of", lambda *args: self.fail("get_events does not use the original"))
        self.patch(CBOR, "tail", lambda parts: self.fail("get_events converts the entry itself"))
        CborMessage(entry)

    def test_tiny_tags_are_not_interpreted_one_by_one(self):
        loads = cbor2.loads
        calls = []
        self.patch(cbor2, "loads", lambda data, **options: calls.append(data) or loads(data, **options))
        event = receive(CBOR, [cbor2.CBORTag(0, number) for number in range(COUNT)] + [cbor2.CBORTag(1, 1)] * COUNT)
        self.assertEqual(msgspec.json.decode(event.body)["args"], [*range(COUNT), *["1970-01-01T00:00:01Z"] * COUNT])
        self.assertLess(len(calls), 5)

    def test_prepared_values_are_written_like_others(self):
        text = msgspec.json.encode({"args": [1.5, None, "\0YQ=="]})
        for serializer in (MSGPACK, CBOR):
            prepared = serializer.prepare(text)
            expected = serializer.write((1, [{"events": [{"args": [1.5, None, b"a"]}]}]))
            self.assertEqual(serializer.write((1, [{"events": [prepared]}])), expected)
