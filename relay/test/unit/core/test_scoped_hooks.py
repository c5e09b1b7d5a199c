"""Tests for a plugin's ``message_names``, which limits its hooks to the messages with those names."""

import msgspec

from relay import errors
from relay.dialects.wamp.codes import HELLO
from relay.node.plugins import _check_plugin
from relay.test.support.clusters.message_cases import CallTestCase
from relay.test.support.fixtures.wamp import WampClient, WampNode
from relay.wire import kinds


class Censor:
    name = "censor"

    def __init__(self, message_names):
        self.message_names = message_names
        self.seen = []

    def before_message(self, session, message):
        self.seen.append(message.name)
        return msgspec.structs.replace(message, body=b"0")


class Auditor:
    name = "auditor"

    def __init__(self, message_names):
        self.message_names = message_names
        self.seen = []

    def after_message(self, session, message):
        self.seen.append(message.name)


class ScopedHookCase(CallTestCase):
    def add(self, plugin):
        self.all.cores[1].hooks.add(plugin)
        return plugin


class SelectionTests(ScopedHookCase):
    def test_only_matching_messages_reach_the_hook(self):
        censor = self.add(Censor(["room", "own.*"]))
        for kind, name in ((kinds.PULL, "add"), (kinds.PULL, "own.a"), (kinds.PUSH, "m"), (kinds.PUBLISH, "room")):
            self.ann.send(kind, name)
        self.assertEqual(censor.seen, ["own.a", "room"])

    def test_plugin_without_patterns_still_sees_everything(self):
        self.add(Censor(["other"]))
        censor = self.add(Censor(None))
        self.ann.send(kinds.PUBLISH, "room")
        self.assertEqual(censor.seen, ["room"])

    def test_procedure_field_does_not_avoid_the_hook(self):
        provider = self.provider(1)
        self.add(Censor(["add"]))
        self.ann.send(kinds.PULL, "other", b"1", procedure="add")
        self.ann.send(kinds.PUSH, "other", b"1", procedure="add")
        self.assertEqual(self.bodies(provider), [b"0", b"0"])

    def test_invalid_patterns_are_rejected_at_start(self):
        for patterns in ("chat.**", [1], ["a.**.b"]):
            error = self.assertRaises(errors.ConfigError, _check_plugin, Censor(patterns))
            self.assertIn("message_names", str(error))


class StreamedCallTests(ScopedHookCase):
    """The protocol ignores the names and the ``procedure`` fields of a call's later parts."""

    provider_node = 1

    def setUp(self):
        super().setUp()
        # Only WAMP providers accept streamed calls.
        callee = WampClient(WampNode(core=self.all.cores[self.provider_node]))
        features = {"progressive_call_invocations": True, "call_canceling": True}
        callee.send(HELLO, "default", {"roles": {"callee": {"features": features}}})
        callee.receive()
        callee.register("add")
        self.all.settle()

    def send_parts(self, name, **fields):
        seq = self.ann.send(kinds.PULL, name, [1], flags=kinds.MORE, **fields)
        self.ann.send(kinds.PULL, "", [2], flags=kinds.MORE, seq=seq)
        self.ann.send(kinds.PULL, "third", [3], seq=seq, procedure="third")
        self.all.settle()
        self.assertEqual(self.ann.receive(kinds.ERROR), [])

    def test_before_message_sees_every_part(self):
        censor = self.add(Censor(["add"]))
        self.send_parts("add")
        self.assertEqual(censor.seen, ["add"] * 3)

    def test_after_message_sees_every_part(self):
        auditor = self.add(Auditor(["add"]))
        self.send_parts("add")
        self.assertEqual(auditor.seen, ["add"] * 3)

    def test_procedure_field_of_the_first_part_selects_every_part(self):
        censor = self.add(Censor(["add"]))
        self.send_parts("other", procedure="add")
        self.assertEqual(censor.seen, ["other"] * 3)


class RemoteStreamedCallTests(StreamedCallTests):
    provider_node = 2
