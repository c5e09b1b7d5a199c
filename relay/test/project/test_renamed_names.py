"""Tests for released names and parameters that were renamed, and that the records of ``test_public_names`` omit."""

import inspect
import json
import subprocess
from pathlib import Path
from pkgutil import resolve_name

from twisted.trial.unittest import SynchronousTestCase

import relay.client
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.config.loader import schema
from relay.config.loader.suggestions import corrected_value
from relay.test.support.requirements import require
from relay.wire.udp_link import UdpLink

RENAMED_OBJECTS = [
    ("relay.app", "Arguments", "ArgumentDecoder"),
    ("relay.app", "Found", "RouteSpec"),
    ("relay.client.direct.sequencing", "SequencedChannel.roomy", "SequencedChannel.has_room"),
    ("relay.client.protocol.heartbeat", "HeartbeatMonitor.happened", "HeartbeatMonitor.reset_ping_interval"),
    ("relay.client.protocol.send_queue", "SendQueue.roomy", "SendQueue.has_room"),
    ("relay.client.race", "Race.go_on", "Race.proceed"),
    ("relay.client.runtime", "OneShotEvent.happen", "OneShotEvent.fire"),
    ("relay.config.corrections", "HOMES_MAX", "SECTIONS_MAX"),
    ("relay.config.imports.cable", "NOBODY", "NO_ANONYMOUS_ACCESS"),
    ("relay.config.imports.due", "PACKET", "PACKET_SETTINGS"),
    ("relay.config.imports.majula", "KEYED", "ACCESS_SETTINGS"),
    ("relay.config.imports.teleport", "ADDRESSES", "ADDRESS_SETTINGS"),
    ("relay.config.load", "MISTAKES_MAX", "ERRORS_MAX"),
    ("relay.config.load", "centre_of", "remote_config_source"),
]
RENAMED_CLIENT_PARAMETERS = [
    ("datagrams:maker", "line", "adapter"),
    ("direct.conversation:Direct", "ring", "invite"),
    ("direct.conversation:Talk", "ring", "invite"),
    ("direct.guide:NodeGuide", "ring", "invite"),
    ("direct.punched:Punched", "guide", "signaling"),
    ("driver:Driver.drop", "line", "adapter"),
    ("driver:Driver.gone", "line", "adapter"),
    ("fills:Fills.begin", "track", "cursor"),
    ("interests:Interests", "follower", "get_observer"),
    ("interests:subscriptions", "follower", "get_observer"),
    ("kcp:KcpConnection", "line", "adapter"),
    ("link:Link", "plan", "policy"),
    ("link:Link", "upper", "delegate"),
    ("pictures:Pictures.add", "picture", "update"),
    ("quic:QuicConnection", "line", "adapter"),
    ("rooms:Joined.take", "said", "payload"),
    ("rooms:Rooms.seat", "wish", "criteria"),
    ("udp:UdpConnection", "line", "adapter"),
]


class RenamedObjectTests(SynchronousTestCase):
    def test_old_and_new_names_refer_to_the_same_object(self):
        for module, old, new in RENAMED_OBJECTS:
            self.assertIs(resolve_name(f"{module}:{old}"), resolve_name(f"{module}:{new}"))

    def test_under_way_is_the_frames_in_flight(self):
        link = UdpLink(1200)
        self.assertIs(link.under_way, link.in_flight)

    def test_due_of_converts_only_the_delivery_time(self):
        require("node")
        module = Path(relay.client.__file__).parent / "browser" / "relay-form.js"
        script = f"""
            import {{ dueOf }} from "{module.as_uri()}";
            Date.now = () => 1000;
            console.log(JSON.stringify([dueOf({{ttlMs: 1}}), dueOf({{deliver_at: new Date(7)}}), dueOf({{}}, 5)]));
        """
        output = subprocess.check_output(["node", "--input-type=module", "--eval", script], timeout=60)
        self.assertEqual(json.loads(output), [{"ttlMs": 1}, {"deliver_at": 7}, {"deliver_at": 1005}])


class RenamedParameterTests(SynchronousTestCase):
    def test_argument_is_accepted_by_position_and_by_either_name(self):
        encode = resolve_name("relay.wire.cable:properties")
        expected = encode({1: "ann"})
        self.assertIn(b"ann", expected)
        self.assertEqual(encode(found={1: "ann"}), expected)
        self.assertEqual(encode(values={1: "ann"}), expected)

    def test_old_names_stand_for_current_parameters(self):
        """Passing both names shows that they are linked, without the need to build valid arguments."""
        for name, old, new in RENAMED_CLIENT_PARAMETERS:
            function = resolve_name(f"relay.client.{name}")
            self.assertIn(new, inspect.signature(function).parameters)
            with self.assertRaisesRegex(TypeError, f"both '{new}' and its old name '{old}'"):
                function(**{old: None, new: None})

    def test_deadline_accepts_its_owner_by_keyword(self):
        deadline = Deadline(deadlines=Deadlines(), at=1.0, order=1, expire=print)
        deadline.cancel()
        self.assertIsNone(deadline.expire)

    def test_corrected_value_accepts_the_enclosing_section(self):
        path = ("data",)
        self.assertEqual(corrected_value(path, schema.at(path), 7, around={"data": 7}), "data: '7'")
