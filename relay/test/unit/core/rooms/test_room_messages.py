"""Tests for the encoding of the room requests that nodes exchange."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.core.rooms.messages import RoomRequest


class TagTests(SynchronousTestCase):
    def test_tags_are_those_of_released_versions(self):
        """Nodes of different versions share rooms during an upgrade, so renaming a class must not change its tag."""
        types = [msgspec.inspect.type_info(request_type) for request_type in RoomRequest.__subclasses__()]
        self.assertEqual({request_type.tag_field for request_type in types}, {"type"})
        self.assertEqual(
            [request_type.tag for request_type in types],
            ["Match", "Find", "Enter", "Ask", "Leave", "Call", "Close", "Arrive", "Go"],
        )
