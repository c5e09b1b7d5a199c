"""Tests for Centrifuge delta compression. ``test_centrifuge_clients`` applies deltas with a real SDK."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.centrifuge.protocol.delta import DIGITS, checksum, compute_delta
from relay.test.support.fixtures.centrifuge import CentrifugeClient, CentrifugeNode, Json
from relay.test.support.samples.centrifuge_codes import PERMISSION_DENIED
from relay.test.support.strategies import runs
from relay.wire import kinds

ALPHABETS = ("ab", "abcé€𐍈", "abcdefghijklmnopqrstuvwxyz0123456789 ")


def apply_delta(old: bytes, patch: bytes) -> bytes:
    """Apply a Fossil delta to ``old``, checking the format strictly."""
    at = 0

    def number() -> int:
        nonlocal at
        value = 0
        while patch[at] in DIGITS:
            value = value << 6 | DIGITS.index(patch[at])
            at += 1
        return value

    def expect(text: bytes) -> None:
        nonlocal at
        assert patch[at : at + 1] == text, patch[at:]
        at += 1

    size = number()
    result = b""
    expect(b"\n")
    while True:
        count = number()
        if patch[at : at + 1] == b"@":
            at += 1
            offset = number()
            expect(b",")
            assert offset + count <= len(old)
            result += old[offset : offset + count]
        elif patch[at : at + 1] == b":":
            result += patch[at + 1 : at + 1 + count]
            at += 1 + count
        else:
            expect(b";")
            assert (count, len(result), at) == (checksum(result), size, len(patch))
            return result


class DeltaTests(SynchronousTestCase):
    @given(st.sampled_from(ALPHABETS), st.data())
    @runs(300)
    def test_delta_reproduces_new_payload(self, alphabet: str, data: st.DataObject) -> None:
        """A delta in text mode must also be valid UTF-8."""
        text = st.text(alphabet, max_size=60)
        common_parts = data.draw(st.lists(text, max_size=6))
        old = "".join(part + data.draw(text) for part in common_parts).encode()
        new = "".join(data.draw(text) + part for part in common_parts).encode()
        self.assertEqual(apply_delta(old, compute_delta(old, new)), new)
        patch = compute_delta(old, new, text=True)
        patch.decode()
        self.assertEqual(apply_delta(old, patch), new)

    def test_delta_of_small_change_is_small(self) -> None:
        items = [{"name": f"mär{number}", "price": number * 1.5} for number in range(100)]
        old = json.dumps(items, ensure_ascii=False).encode()
        for number in (3, 50, 97):
            items[number]["price"] = 0.125
        patch = compute_delta(old, json.dumps(items, ensure_ascii=False).encode(), text=True)
        self.assertLess(len(patch), 100)


class SubscriptionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = CentrifugeNode(delta=("kept.**", "news.**"))
        self.native = self.node.core.connect("ann")

    def publish(self, channel: str, value: object) -> None:
        self.native.send(kinds.PUBLISH, channel, value)

    def read(self, client: CentrifugeClient, base: str = "") -> list[tuple[bool, Json]]:
        """Return (was a delta, value) for each new publication, applying deltas as an SDK does."""
        publications = []
        for frame in client.receive():
            pub = frame["push"]["pub"]
            is_delta = pub.get("delta", False)
            base = apply_delta(base.encode(), pub["data"].encode()).decode() if is_delta else pub["data"]
            publications.append((is_delta, json.loads(base)))
        return publications

    def test_each_client_has_its_own_delta_chain(self) -> None:
        for channel in ("news.a", "kept.a"):
            request = {"channel": channel.replace(".", ":"), "delta": "fossil"}
            first = self.node.client()
            self.assertTrue(first.ask(subscribe=request)["subscribe"]["delta"])
            long = "é" * 200
            self.publish(channel, {"text": long, "n": 1})
            self.publish(channel, {"text": long, "n": 2})

            second = self.node.client()
            second.ask(subscribe=request)
            plain = self.node.client()
            plain.ask(subscribe={"channel": request["channel"]})
            self.publish(channel, {"text": long, "n": 3})
            self.publish(channel, "short")

            expected = [(False, 1), (True, 2), (True, 3)]
            *publications, last = self.read(first)
            self.assertEqual([(is_delta, value["n"]) for is_delta, value in publications], expected)
            self.assertEqual(last, (False, "short"))
            self.assertEqual([is_delta for is_delta, _ in self.read(second)], [False, False])
            self.assertEqual([frame["push"]["pub"]["data"] for frame in plain.receive()][1], "short")

    def test_unconfigured_channel_gets_full_payloads(self) -> None:
        client = self.node.client()
        for request in ({"channel": "a:b", "delta": "fossil"}, {"channel": "news:b", "delta": "other"}):
            self.assertNotIn("delta", client.ask(subscribe=request)["subscribe"])
        self.publish("a.b", {"n": 1})
        self.assertEqual(client.receive()[0]["push"]["pub"]["data"], {"n": 1})


class UserChannelTests(SynchronousTestCase):
    def test_user_channels_exclude_other_users(self) -> None:
        node = CentrifugeNode(user_channels=True)
        token = "e30.eyJzdWIiOiAiam9lIn0.x"  # {"sub": "joe"}
        client = node.client(token=token, subs={"chat#ann": {}, "chat#ann,joe": {}})
        self.assertEqual(set(client.welcome["subs"]), {"chat#ann,joe"})
        for request in ("subscribe", "history", "presence", "publish"):
            for channel in ("chat#ann", "chat#"):
                self.assertEqual(
                    client.ask(**{request: {"channel": channel, "data": 1}})["error"]["code"], PERMISSION_DENIED
                )
        self.assertEqual(CentrifugeNode().client().ask(subscribe={"channel": "chat#ann"})["subscribe"], {})
