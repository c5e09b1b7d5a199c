"""Tests for WAMP progressive calls and end-to-end encrypted payloads."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import CALL, CANCEL, ERROR, INTERRUPT, INVOCATION, PUBLISH, RESULT, YIELD
from relay.test.support.samples.wamp_options import PARTS
from relay.wire import kinds

PASSTHRU = {"ppt_scheme": "x_mine", "ppt_serializer": "cbor", "ppt_keyid": "k"}
ENCRYPTED = {"enc_algo": "cryptobox", "enc_key": "k"}
CIPHERTEXT = "\0AP8="


def roles_with(feature: str) -> dict[str, Any]:
    return {role: {"features": {feature: True}} for role in ("callee", "caller", "publisher", "subscriber")}


class ProgressiveCallTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.callee = self.node.client(PARTS)
        self.caller = self.node.client(agent="test")
        self.registration = self.callee.register("p", match="prefix")

    def test_parts_share_one_invocation(self) -> None:
        self.caller.send(CALL, 7, {"progress": True, "receive_progress": True}, "p.x", [1])
        ((_, request, _, details, args),) = self.callee.receive()
        self.assertEqual((details, args), ({"procedure": "p.x", "receive_progress": True, "progress": True}, [1]))
        self.callee.send(YIELD, request, {"progress": True}, ["a"])
        self.assertEqual(self.caller.receive(), [[RESULT, 7, {"progress": True}, ["a"]]])

        self.caller.send(CALL, 7, {"progress": True}, "p.x", [2])
        self.caller.send(CALL, 7, {}, "p.x", [], {"last": 3})
        invocations = self.callee.receive()
        self.assertEqual([message[:3] for message in invocations], [[INVOCATION, request, self.registration]] * 2)
        self.assertEqual(
            [message[3] for message in invocations], [{"procedure": "p.x", "progress": True}, {"procedure": "p.x"}]
        )
        self.assertEqual([message[4:] for message in invocations], [[[2]], [[], {"last": 3}]])

        self.callee.send(YIELD, request, {}, ["end"])
        self.assertEqual(self.caller.receive(), [[RESULT, 7, {}, ["end"]]])

        self.caller.send(CALL, 7, {}, "p.x", ["anew"])
        self.assertEqual(self.callee.receive()[0][4], ["anew"])

    def test_late_parts_are_dropped(self) -> None:
        self.caller.send(CALL, 7, {"progress": True}, "p")
        self.callee.send(ERROR, INVOCATION, self.callee.receive()[0][1], {}, "com.enough")
        self.assertEqual(self.caller.receive()[0][4], "com.enough")
        self.caller.send(CALL, 7, {"progress": True}, "p")
        self.caller.send(CALL, 7, {}, "p")
        self.assertEqual((self.caller.receive(), self.callee.receive()), ([], []))

        self.caller.send(CALL, 8, {"progress": True}, "p")
        self.caller.send(CANCEL, ERROR, {})
        self.assertEqual([message[0] for message in self.callee.receive()], [INVOCATION, INTERRUPT])

    def test_part_that_is_held_until_its_call_has_ended_is_dropped(self):
        verdict = Deferred()
        self.caller.send(CALL, 7, {"progress": True}, "p")
        hooks = self.node.core.hub.hooks
        hooks.before_message = lambda session, message: verdict if message.kind == kinds.PULL else message
        self.caller.send(CALL, 7, {}, "p")
        self.callee.send(ERROR, INVOCATION, self.callee.receive()[0][1], {}, "com.enough")
        verdict.callback(None)
        self.assertEqual(self.callee.receive(), [])

    def test_unsupporting_callee_gets_no_parts(self) -> None:
        plain = self.node.client()
        native = self.node.core.connect("eve")
        plain.register("plain")
        native.send(kinds.REGISTER, "native")
        for name in ("plain", "native"):
            answer = self.caller.ask(CALL, {"progress": True}, name)
            self.assertEqual(answer[4], "wamp.error.feature_not_supported")
            self.assertEqual((plain.receive(), native.receive(kinds.PULL)), ([], []))

        self.node.client(agent="Wampy.js v8.0.2").register("wampy")
        self.caller.send(CALL, 99, {"progress": True}, "wampy")
        self.assertEqual(self.caller.receive(), [])

    def test_unfinished_calls_are_evicted_at_limit(self) -> None:
        limit = self.node.core.config.limits.pending_pulls_max
        for request in range(1, limit + 2):
            self.caller.send(CALL, request, {"progress": True}, "nobody")
        self.assertEqual({message[4] for message in self.caller.receive()}, {"wamp.error.no_such_procedure"})
        self.caller.send(CALL, 1, {}, "nobody")
        self.assertEqual(len(self.caller.receive()), 1)
        self.caller.send(CALL, 2, {}, "nobody")
        self.assertEqual(self.caller.receive(), [])


class SealedPayloadTests(SynchronousTestCase):
    """Encrypted payloads pass through unchanged, but only to clients that announce the feature."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.clients = {
            name: self.node.client(roles_with(name))
            for name in ("payload_passthru_mode", "payload_transparency", "none")
        }

    def assert_forwarded(self, options: dict[str, str], payload: object, feature: str) -> None:
        native = self.node.core.connect("eve")
        native.send(kinds.SUBSCRIBE, "x")
        for name, client in self.clients.items():
            client.subscribe("x")
            client.register(name)

        sender = self.node.client(roles_with(feature))
        sender.send(PUBLISH, 1, options, "x", payload)
        received = {name: client.receive() for name, client in self.clients.items()}
        self.assertEqual([name for name, messages in received.items() if messages], [feature])
        self.assertEqual(received[feature][0][3:], [options, payload])
        (event,) = native.receive(kinds.EVENT)
        self.assertEqual((event.body, len(event.get(kinds.METADATA))), (b"\0\xff", len(options)))

        for name, callee in self.clients.items():
            sender.send(CALL, 2, options, name, payload)
            if name != feature:
                self.assertEqual(sender.receive()[0][4], "wamp.error.feature_not_supported")
                continue
            ((_, request, _, *rest),) = callee.receive()
            self.assertEqual(rest, [options, payload])
            callee.send(YIELD, request, options, payload)
            self.assertEqual(sender.receive(), [[RESULT, 2, options, payload]])

            sender.send(CALL, 3, {}, name)
            callee.send(ERROR, INVOCATION, callee.receive()[0][1], options, "com.no", payload)
            self.assertEqual(sender.receive(), [[ERROR, CALL, 3, options, "com.no", payload]])

            self.clients["none"].send(CALL, 4, {}, name)
            callee.send(YIELD, callee.receive()[0][1], options, payload)
            self.assertEqual(self.clients["none"].receive()[0][4], "wamp.error.feature_not_supported")

    def test_passthru_payload_is_forwarded(self) -> None:
        """The specification wraps the binary payload in a list."""
        self.assert_forwarded(PASSTHRU, [CIPHERTEXT], "payload_passthru_mode")

    def test_autobahn_encrypted_payload_is_forwarded(self) -> None:
        """autobahn-python sends the binary payload in place of the list."""
        self.assert_forwarded(ENCRYPTED, CIPHERTEXT, "payload_transparency")
