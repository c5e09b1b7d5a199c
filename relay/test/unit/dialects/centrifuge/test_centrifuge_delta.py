"""Tests for Centrifuge delta compression. ``test_centrifuge_clients`` applies deltas with a real SDK."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.centrifuge.protocol.delta import DIGITS, checksum, delta
from relay.test.support.fixtures.centrifuge import CentrifugeClient, CentrifugeNode, Json
from relay.test.support.strategies import runs
from relay.wire import kinds

ALPHABETS = ("ab", "abcé€𐍈", "abcdefghijklmnopqrstuvwxyz0123456789 ")


def applied(old: bytes, changed: bytes) -> bytes:
    """What ``changed`` makes of ``old``, by the letter of the format."""
    at = 0

    def number() -> int:
        nonlocal at
        value = 0
        while changed[at] in DIGITS:
            value = value << 6 | DIGITS.index(changed[at])
            at += 1
        return value

    def word(text: bytes) -> None:
        nonlocal at
        assert changed[at : at + 1] == text, changed[at:]
        at += 1

    size, made = number(), b""
    word(b"\n")
    while True:
        count = number()
        if changed[at : at + 1] == b"@":
            at += 1
            place = number()
            word(b",")
            assert place + count <= len(old)
            made += old[place : place + count]
        elif changed[at : at + 1] == b":":
            made += changed[at + 1 : at + 1 + count]
            at += 1 + count
        else:
            word(b";")
            assert (count, len(made), at) == (checksum(made), size, len(changed))
            return made


class Deltas(SynchronousTestCase):
    """The format."""

    @given(st.sampled_from(ALPHABETS), st.data())
    @runs(300)
    def test_delta_reproduces_new_payload(self, alphabet: str, data: st.DataObject) -> None:
        """The new payload is made of the old one, whatever has changed; of text all pieces are text."""
        text = st.text(alphabet, max_size=60)
        kept = data.draw(st.lists(text, max_size=6))
        old = "".join(each + data.draw(text) for each in kept).encode()
        new = "".join(data.draw(text) + each for each in kept).encode()
        self.assertEqual(applied(old, delta(old, new)), new)
        changed = delta(old, new, text=True)
        changed.decode()
        self.assertEqual(applied(old, changed), new)

    def test_delta_of_small_change_is_small(self) -> None:
        """Three prices of a hundred: as much as they take, and some bytes for each."""
        items = [{"name": f"mär{number}", "price": number * 1.5} for number in range(100)]
        old = json.dumps(items, ensure_ascii=False).encode()
        for number in (3, 50, 97):
            items[number]["price"] = 0.125
        changed = delta(old, json.dumps(items, ensure_ascii=False).encode(), text=True)
        self.assertLess(len(changed), 100)


class Subscriptions(SynchronousTestCase):
    """Clients of one node."""

    def setUp(self) -> None:
        self.node = CentrifugeNode(delta=("kept.**", "news.**"))
        self.native = self.node.core.guest("ann")

    def publish(self, channel: str, value: object) -> None:
        """By somebody else."""
        self.native.send(kinds.PUBLISH, channel, value)

    def read(self, client: CentrifugeClient, base: str = "") -> list[tuple[bool, Json]]:
        """The publications that came, put together as an SDK does."""
        found = []
        for each in client.heard():
            pub = each["push"]["pub"]
            changed = pub.get("delta", False)
            base = applied(base.encode(), pub["data"].encode()).decode() if changed else pub["data"]
            found.append((changed, json.loads(base)))
        return found

    def test_each_client_has_its_own_delta_chain(self) -> None:
        """The first payload is whole, the next ones say what has changed; each client has its own chain."""
        for channel in ("news.a", "kept.a"):
            asked = {"channel": channel.replace(".", ":"), "delta": "fossil"}
            first = self.node.client()
            self.assertTrue(first.ask(subscribe=asked)["subscribe"]["delta"])
            long = "é" * 200
            self.publish(channel, {"text": long, "n": 1})
            self.publish(channel, {"text": long, "n": 2})
            second = self.node.client()
            second.ask(subscribe=asked)
            plain = self.node.client()
            plain.ask(subscribe={"channel": asked["channel"]})
            self.publish(channel, {"text": long, "n": 3})
            self.publish(channel, "short")
            wanted = [(False, 1), (True, 2), (True, 3)]
            *found, last = self.read(first)
            self.assertEqual([(changed, value["n"]) for changed, value in found], wanted)
            self.assertEqual(last, (False, "short"))
            self.assertEqual([changed for changed, _ in self.read(second)], [False, False])
            self.assertEqual([each["push"]["pub"]["data"] for each in plain.heard()][1], "short")

    def test_unconfigured_channel_gets_full_payloads(self) -> None:
        """Where the configuration does not name the channel, or the kind is unknown, payloads are as they are."""
        client = self.node.client()
        for asked in ({"channel": "a:b", "delta": "fossil"}, {"channel": "news:b", "delta": "other"}):
            self.assertNotIn("delta", client.ask(subscribe=asked)["subscribe"])
        self.publish("a.b", {"n": 1})
        self.assertEqual(client.heard()[0]["push"]["pub"]["data"], {"n": 1})


class UserChannels(SynchronousTestCase):
    """Channels that name their users."""

    def test_user_channels_exclude_other_users(self) -> None:
        """They are for these alone, whatever is asked; without the setting the sign means nothing."""
        node = CentrifugeNode(user_channels=True)
        token = "e30.eyJzdWIiOiAiam9lIn0.x"  # {"sub": "joe"}; the core of these tests takes nobody's word for it
        client = node.client(token=token, subs={"chat#ann": {}, "chat#ann,joe": {}})
        self.assertEqual(set(client.welcome["subs"]), {"chat#ann,joe"})
        for request in ("subscribe", "history", "presence", "publish"):
            for channel in ("chat#ann", "chat#"):
                self.assertEqual(client.ask(**{request: {"channel": channel, "data": 1}})["error"]["code"], 103)
        self.assertEqual(CentrifugeNode().client().ask(subscribe={"channel": "chat#ann"})["subscribe"], {})
