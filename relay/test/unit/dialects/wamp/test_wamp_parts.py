"""Tests for WAMP progressive calls and end-to-end encrypted payloads."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_options import PARTS
from relay.wire import kinds

PASSED = {"ppt_scheme": "x_mine", "ppt_serializer": "cbor", "ppt_keyid": "k"}
ENCRYPTED = {"enc_algo": "cryptobox", "enc_key": "k"}
SEALED = "\0AP8="


def opens(feature: str) -> dict[str, Any]:
    """The roles of a client with ``feature`` in each of them."""
    return {role: {"features": {feature: True}} for role in ("callee", "caller", "publisher", "subscriber")}


class Parts(SynchronousTestCase):
    """Progressive call invocations."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.callee, self.caller = self.node.client(PARTS), self.node.client(agent="test")
        self.registration = self.callee.register("p", match="prefix")

    def test_parts_share_one_invocation(self) -> None:
        """All parts have the number of the first, and go to its callee; results may come between them."""
        self.caller.say(48, 7, {"progress": True, "receive_progress": True}, "p.x", [1])
        ((_, request, _, details, args),) = self.callee.heard()
        self.assertEqual((details, args), ({"procedure": "p.x", "receive_progress": True, "progress": True}, [1]))
        self.callee.say(70, request, {"progress": True}, ["a"])
        self.assertEqual(self.caller.heard(), [[50, 7, {"progress": True}, ["a"]]])
        self.caller.say(48, 7, {"progress": True}, "p.x", [2])
        self.caller.say(48, 7, {}, "p.x", [], {"last": 3})
        found = self.callee.heard()
        self.assertEqual([each[:3] for each in found], [[68, request, self.registration]] * 2)
        self.assertEqual([each[3] for each in found], [{"procedure": "p.x", "progress": True}, {"procedure": "p.x"}])
        self.assertEqual([each[4:] for each in found], [[[2]], [[], {"last": 3}]])
        self.callee.say(70, request, {}, ["end"])
        self.assertEqual(self.caller.heard(), [[50, 7, {}, ["end"]]])
        self.caller.say(48, 7, {}, "p.x", ["anew"])
        self.assertEqual(self.callee.heard()[0][4], ["anew"])

    def test_late_parts_are_dropped(self) -> None:
        """What comes too late is dropped, and is no call of its own."""
        self.caller.say(48, 7, {"progress": True}, "p")
        self.callee.say(8, 68, self.callee.heard()[0][1], {}, "com.enough")
        self.assertEqual(self.caller.heard()[0][4], "com.enough")
        self.caller.say(48, 7, {"progress": True}, "p")
        self.caller.say(48, 7, {}, "p")
        self.assertEqual((self.caller.heard(), self.callee.heard()), ([], []))
        self.caller.say(48, 8, {"progress": True}, "p")
        self.caller.say(49, 8, {})
        self.assertEqual([each[0] for each in self.callee.heard()], [68, 69])

    def test_unsupporting_callee_gets_no_parts(self) -> None:
        """A callee that does not say it can; one of relay's own; the node."""
        plain, native = self.node.client(), self.node.core.guest("eve")
        plain.register("plain")
        native.send(kinds.REGISTER, "native")
        for name in ("plain", "native"):
            answer = self.caller.ask(48, {"progress": True}, name)
            self.assertEqual(answer[4], "wamp.error.feature_not_supported")
            self.assertEqual((plain.heard(), native.take(kinds.PULL)), ([], []))
        self.node.client(agent="Wampy.js v8.0.2").register("wampy")
        self.caller.say(48, 99, {"progress": True}, "wampy")
        self.assertEqual(self.caller.heard(), [])

    def test_unfinished_calls_are_evicted_at_limit(self) -> None:
        """Calls that have ended without their last part are forgotten at the limit."""
        most = self.node.core.config.limits.pending_pulls_max
        for request in range(1, most + 2):
            self.caller.say(48, request, {"progress": True}, "nobody")
        self.assertEqual({each[4] for each in self.caller.heard()}, {"wamp.error.no_such_procedure"})
        self.caller.say(48, 1, {}, "nobody")
        self.assertEqual(len(self.caller.heard()), 1)
        self.caller.say(48, 2, {}, "nobody")
        self.assertEqual(self.caller.heard(), [])


class SealedPayloads(SynchronousTestCase):
    """They pass unread; who does not know them gets none."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.clients = {
            name: self.node.client(opens(name)) for name in ("payload_passthru_mode", "payload_transparency", "none")
        }

    def check(self, options: dict[str, str], payload: object, able: str) -> None:
        """Events, calls, results and errors."""
        native = self.node.core.guest("eve")
        native.send(kinds.SUBSCRIBE, "x")
        for name, each in self.clients.items():
            each.subscribe("x")
            each.register(name)
        sender = self.node.client(opens(able))
        sender.say(16, 1, options, "x", payload)
        heard = {name: each.heard() for name, each in self.clients.items()}
        self.assertEqual([name for name, messages in heard.items() if messages], [able])
        self.assertEqual(heard[able][0][3:], [options, payload])
        (event,) = native.take(kinds.EVENT)
        self.assertEqual((event.body, len(event.get(kinds.METADATA))), (b"\0\xff", len(options)))
        for name, callee in self.clients.items():
            sender.say(48, 2, options, name, payload)
            if name != able:
                self.assertEqual(sender.heard()[0][4], "wamp.error.feature_not_supported")
                continue
            ((_, request, _, *rest),) = callee.heard()
            self.assertEqual(rest, [options, payload])
            callee.say(70, request, options, payload)
            self.assertEqual(sender.heard(), [[50, 2, options, payload]])
            sender.say(48, 3, {}, name)
            callee.say(8, 68, callee.heard()[0][1], options, "com.no", payload)
            self.assertEqual(sender.heard(), [[8, 48, 3, options, "com.no", payload]])
            self.clients["none"].say(48, 4, {}, name)
            callee.say(70, callee.heard()[0][1], options, payload)
            self.assertEqual(self.clients["none"].heard()[0][4], "wamp.error.feature_not_supported")

    def test_passthru_payload_is_forwarded(self) -> None:
        """As WAMP has it: one binary in a list."""
        self.check(PASSED, [SEALED], "payload_passthru_mode")

    def test_autobahn_encrypted_payload_is_forwarded(self) -> None:
        """As autobahn-python has it: the binary stands for the list."""
        self.check(ENCRYPTED, SEALED, "payload_transparency")
