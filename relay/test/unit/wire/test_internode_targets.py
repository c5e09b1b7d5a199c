"""Tests the encoding of ``Target``, to which a later release can add fields."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.wire.internode import USER, Target


class TargetEncodingTests(SynchronousTestCase):
    def test_defaults_are_not_sent(self):
        encoded = msgspec.msgpack.encode(Target(USER, "ann"))
        self.assertEqual(msgspec.msgpack.decode(encoded), {"what": USER, "name": "ann"})

    def test_unknown_field_is_ignored(self):
        encoded = msgspec.msgpack.encode({"what": USER, "new": True})
        self.assertEqual(msgspec.msgpack.decode(encoded, type=Target), Target(USER))
