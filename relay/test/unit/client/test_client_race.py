"""Tests for racing several addresses of one server: the order of attempts, the winner and remembering it."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial import unittest

from relay.client.options import ClientOptions, Identity
from relay.client.protocol import effects
from relay.client.protocol.connection import CannotConnect
from relay.client.protocol.core import ClientCore
from relay.client.protocol.reconnect import (
    FENCED,
    OPEN,
    PROVED,
    REMEMBER_S,
    Address,
    ReconnectPolicy,
    address_with_fallbacks,
    parse,
)
from relay.client.transports.datagram import in_turn
from relay.errors import ConfigError
from relay.test.support.fixtures.client import ClientHarness
from relay.wire import handshake, kinds

KEY = "SHA256:" + "A" * 43
ALTERNATIVES = ("udp://one:1", "kcp://one:2", "tcp://one:3")
WELCOME = handshake.write(
    kinds.WELCOME, handshake.Welcome(session="s1", secret="x", features=("resume",), resume_ack_bytes=65_536)
)


class RaceHarness(ClientHarness):
    """A client harness whose one server has several alternative addresses."""

    def __init__(self, *ways: str, **options: Any) -> None:
        super().__init__()
        self.core = ClientCore(
            [address_with_fallbacks([parse(way) for way in ways])], Identity(), ClientOptions(**options), lambda: 0.5
        )
        self.link = self.core.link
        self.link.start(self.now)

    def number(self, way: str) -> int:
        """Return the number of the latest attempt to connect to ``way``."""
        return int([effect.attempt for effect in self.effects_of(effects.Connect) if str(effect.address) == way][-1])

    def hellos(self) -> list[int]:
        """Return the attempts on which a hello was sent, with 0 for the winner."""
        return [effect.attempt for effect in self.effects_of(effects.Send) if effect.message.kind == kinds.HELLO]

    def aborted(self) -> list[int]:
        """Return the attempts that were aborted."""
        return [effect.attempt for effect in self.effects_of(effects.Hangup)]

    @property
    def chosen(self) -> list[int]:
        """The attempts that were chosen."""
        return [effect.attempt for effect in self.effects_of(effects.Chosen)]


class RaceTests(unittest.TestCase):
    def test_the_next_begins_after_a_while(self) -> None:
        """Each attempt starts ``fallback_delay_s`` after the previous one."""
        race = RaceHarness(*ALTERNATIVES)
        self.assertEqual(race.attempts, ["udp://one:1"])
        race.wait(0.2)
        self.assertEqual(len(race.attempts), 1)
        race.wait(0.1)
        self.assertEqual(race.attempts, list(ALTERNATIVES[:2]))
        race.wait(0.25)
        self.assertEqual(race.attempts, list(ALTERNATIVES))
        race.wait(5)
        self.assertEqual((race.attempts, race.hellos()), (list(ALTERNATIVES), []))

    def test_addresses_of_one_host_are_tried_in_turn(self) -> None:
        race = RaceHarness("udp://one:1", "tcp://one:3")
        race.link.told(1, ["::1", "127.0.0.1", "127.0.0.2"], race.now)
        race.link.lost(1, "refused", race.now)
        race.wait(0.3)

        def resolved_hosts() -> list[str]:
            return [effect.address.at for effect in race.effects_of(effects.Connect)]

        self.assertEqual(resolved_hosts(), ["", "127.0.0.1", "127.0.0.2"])
        race.wait(0.25)
        self.assertEqual(race.attempts, ["udp://one:1"] * 3 + ["tcp://one:3"])

        race.link.connected(2, race.now)
        race.deliver(WELCOME)
        self.assertEqual(race.aborted(), [3, 4])

        race.link.lost(2, "broken", race.now)
        race.wait(1)
        self.assertEqual(resolved_hosts()[4:5], [""])

    def test_address_families_alternate(self) -> None:
        resolved = ["::1", "::2", "::1", "::3", "10.0.0.1", "10.0.0.2"]
        self.assertEqual(in_turn(resolved), ["::1", "10.0.0.1", "::2", "10.0.0.2", "::3"])
        self.assertEqual(len(in_turn(f"10.0.0.{number}" for number in range(20))), 8)

    def test_an_answer_in_time_begins_no_other(self) -> None:
        race = RaceHarness(*ALTERNATIVES)
        race.link.connected(race.number("udp://one:1"), race.now)
        race.wait(3)
        race.deliver(WELCOME)
        self.assertEqual((race.attempts, race.hellos(), race.link.state), (["udp://one:1"], [0], "ready"))

    def test_the_first_answer_wins(self) -> None:
        race = RaceHarness(*ALTERNATIVES)
        race.wait(0.6)
        race.link.connected(3, race.now)
        self.assertEqual((race.chosen, race.hellos(), race.aborted()), ([3], [0], [1, 2]))

        race.link.connected(1, race.now)
        race.link.lost(2, "late", race.now)
        race.deliver(WELCOME)
        (ready,) = [effect for effect in race.effects_of(effects.Changed) if effect.state == "ready"]
        self.assertEqual((str(ready.address), race.hellos()), ("tcp://one:3", [0]))

    def test_a_failure_begins_the_next_at_once(self) -> None:
        race = RaceHarness(*ALTERNATIVES)
        for number, reason in enumerate(("refused", "no cipher", "unreachable"), 1):
            self.assertEqual(len(race.attempts), number)
            race.link.lost(number, reason, race.now)
        (closed,) = race.effects_of(effects.Closed)
        self.assertIsInstance(closed.error, CannotConnect)
        for text in ("udp://one:1: refused", "kcp://one:2: no cipher", "tcp://one:3: unreachable"):
            self.assertIn(text, str(closed.error))

    def test_a_transport_without_handshake_is_asked_by_the_hello(self) -> None:
        """KCP has no handshake, so the hello is sent at once and the race continues until a response arrives."""
        race = RaceHarness("kcp://one:2", "tcp://one:3")
        race.link.connected(1, race.now, reached=False)
        self.assertEqual((race.hellos(), race.chosen), ([1], []))
        race.wait(0.3)
        self.assertEqual(len(race.attempts), 2)

        race.link.connected(1, race.now)
        race.deliver(WELCOME)
        self.assertEqual((race.hellos(), race.chosen, race.aborted()), ([1], [1], [2]))
        self.assertEqual(race.link.state, "ready")

    def test_a_hello_without_answer_is_overtaken(self) -> None:
        race = RaceHarness("kcp://one:2", "tcp://one:3")
        race.link.connected(1, race.now, reached=False)
        race.wait(0.3)
        race.link.connected(2, race.now)
        race.link.connected(1, race.now)
        self.assertEqual((race.hellos(), race.chosen, race.aborted()), ([1, 0], [2], [1]))

    def test_messages_are_an_answer(self) -> None:
        race = RaceHarness("kcp://one:2", "tcp://one:3")
        race.link.connected(1, race.now, reached=False)
        race.link.received(1, [WELCOME], race.now)
        self.assertEqual((race.link.state, race.chosen), ("ready", [1]))

    def test_failed_winner_falls_back_to_next_transport(self) -> None:
        for failure in ("lost", "silence", "nonsense"):
            race = RaceHarness(*ALTERNATIVES)
            race.wait(0.3)
            race.link.connected(2, race.now)
            if failure == "lost":
                race.link.lost(2, "broken", race.now)
            elif failure == "silence":
                race.wait(11)
            else:
                race.deliver(handshake.write(kinds.REFRESH, {}))
            self.assertEqual(race.attempts[:3], ["udp://one:1", "kcp://one:2", "udp://one:1"], failure)

            race.link.lost(3, "refused", race.now)
            self.assertEqual(race.attempts[3:], ["tcp://one:3"], failure)
            race.link.connected(4, race.now)
            race.deliver(WELCOME)
            self.assertEqual(race.link.state, "ready", failure)

    def test_timeout_ends_all_silent_attempts(self) -> None:
        race = RaceHarness(*ALTERNATIVES, connect_timeout_s=2.0)
        race.wait(2.4)
        self.assertEqual(race.effects_of(effects.Closed), [])
        race.wait(0.2)
        self.assertEqual(sorted(race.aborted()), [1, 2, 3])
        self.assertEqual(len(race.effects_of(effects.Closed)), 1)
        self.assertEqual(race.core.next_timer(), float("inf"))

    def test_long_fallback_delay_serializes_attempts(self) -> None:
        race = RaceHarness(*ALTERNATIVES, connect_timeout_s=1.0, fallback_delay_s=5.0)
        race.wait(3.5)
        self.assertEqual(race.attempts, list(ALTERNATIVES))
        self.assertEqual(len(race.effects_of(effects.Closed)), 1)

    def test_finishing_ends_them_all(self) -> None:
        race = RaceHarness(*ALTERNATIVES)
        race.wait(0.6)
        race.link.finish()
        self.assertEqual(sorted(race.aborted()), [1, 2, 3])
        self.assertEqual(race.core.next_timer(), float("inf"))

    def test_what_worked_goes_first(self) -> None:
        """The last winner is tried first for ``REMEMBER_S`` seconds."""
        race = RaceHarness(*ALTERNATIVES, backoff_s_min=0.001)
        race.wait(0.6)
        race.link.connected(3, race.now)
        race.deliver(WELCOME)

        race.lose()
        race.retry()
        self.assertEqual(race.attempts[3:], ["tcp://one:3"])

        race.link.connected(4, race.now)
        race.deliver(handshake.write(kinds.WELCOME, handshake.Welcome(session="s1", resumed=True)))
        race.now += REMEMBER_S
        race.lose()
        race.retry()
        self.assertEqual(race.attempts[4:], ["udp://one:1"])

    @settings(max_examples=100)
    @given(
        st.lists(
            st.tuples(st.sampled_from(("open", "maybe", "lost", "welcome", "wait")), st.integers(1, 8)), max_size=40
        )
    )
    def test_invariants_hold_in_any_event_order(self, steps: list[tuple[str, int]]) -> None:
        race = RaceHarness(*ALTERNATIVES, connect_rounds_max=0)
        for step, number in steps:
            link = race.link
            if step == "open":
                link.connected(number, race.now)
            elif step == "maybe":
                link.connected(number, race.now, reached=False)
            elif step == "lost":
                link.lost(number, "broken", race.now)
            elif step == "welcome":
                link.received(number, [WELCOME], race.now)
            else:
                race.wait(number / 8)

            race.take()
            self.assertGreaterEqual(race.core.next_timer(), race.now)
            ended = race.aborted()
            self.assertEqual(len(ended), len(set(ended)))
            self.assertEqual(len(race.chosen), len(set(race.chosen)))
            running = list(link._race.running)
            self.assertEqual([attempt for attempt in running if attempt in ended or attempt in race.chosen], [])
            self.assertEqual(bool(running), link.state == "connecting")


class AddressTests(unittest.TestCase):
    def test_auto_tries_udp_then_tcp(self) -> None:
        self.assertEqual([str(way) for way in parse("auto://host").ways], ["udp://host:8000", "tcp://host:8000"])
        ways = parse(f"auto://host:9?key={KEY}").ways
        self.assertEqual([(way.scheme, way.port, way.key) for way in ways], [("udp", 9, KEY), ("tcp", 9, KEY)])
        self.assertEqual(parse(f"auto://host:9?key={KEY}").protection, PROVED)
        self.assertRaises(ConfigError, parse, "auto://host?form=json")

    def test_nested_alternatives_are_flattened(self) -> None:
        both = address_with_fallbacks([parse("auto://host"), parse("tcp://host:8000"), parse("ws://host/ws")])
        self.assertEqual([address.scheme for address in both.ways], ["udp", "tcp", "ws"])
        self.assertRaises(ConfigError, address_with_fallbacks, [])

    def test_redirect_cannot_lower_protection(self) -> None:
        for url, expected in (
            ("tcp://a", OPEN),
            ("kcp://a", FENCED),
            ("tcp://a?key=first-use", FENCED),
            (f"udp://a?key={KEY}", PROVED),
            ("tls://a", PROVED),
            ("unix:/a", PROVED),
            ("auto://a", OPEN),
        ):
            self.assertEqual(parse(url).protection, expected, url)
        mixed = address_with_fallbacks([parse("tls://a"), parse("ws://a/ws")])
        self.assertEqual(mixed.protection, OPEN)

    def test_a_pinned_client_is_not_led_astray(self) -> None:
        """A client with a pinned key ignores advertised addresses that do not authenticate the server."""
        policy = ReconnectPolicy([parse(f"tcp://a?key={KEY}")], ClientOptions(), lambda: 0.0)
        policy.learn(("tcp://b", "auto://b", "tcp://b?key=first-use", "kcp://b"))
        self.assertEqual([str(address) for address in policy.addresses], ["tcp://a:8000"])
        policy.learn((f"tcp://b?key={KEY}", "tls://c"))
        self.assertEqual([address.host for address in policy.addresses], ["a", "b", "c"])

    def test_addresses_that_are_no_longer_advertised_make_room(self) -> None:
        policy = ReconnectPolicy([parse("tcp://own")], ClientOptions(addresses_max=3), lambda: 0.0)
        policy.learn(("tcp://gone", "tcp://current"))
        policy.failed()
        policy.failed()
        policy.learn(("tcp://new", "tcp://surplus"))
        self.assertEqual([address.host for address in policy.addresses], ["own", "current", "new"])
        self.assertEqual(policy.address.host, "current")

    def test_a_learned_address_keeps_a_form_that_it_has(self) -> None:
        """UDP supports only the binary encoding."""
        policy = ReconnectPolicy([parse("tcp://a?form=json")], ClientOptions(), lambda: 0.0)
        policy.learn(("udp://b", "tcp://b"))
        self.assertEqual([address.form for address in policy.addresses], ["json", "binary", "json"])

    def test_kcp_options_come_from_query(self) -> None:
        address = parse("kcp://host?key=s+ecret&cipher=aes-128-gcm&profile=game&mtu=1200&form=json")
        self.assertEqual(
            dict(address.kcp),
            {
                "key": "s+ecret",
                "cipher": "aes-128-gcm",
                "profile": "game",
                "mtu": "1200",
            },
        )
        self.assertEqual((address.port, address.form), (8000, "json"))
        for shown in (str(address), repr(address)):
            self.assertNotIn("ecret", shown)

        for wrong in (
            "kcp://host?key=secret&nope=1",
            "kcp://host?key=secret&mtu=x",
            "kcp://host:x?key=secret",
            "kcp://?key=secret",
            "kcp://host/path?key=secret",
            "kcp://host?key=secret&form=x",
        ):
            error = self.assertRaises(ConfigError, parse, wrong)
            self.assertNotIn("secret", str(error))

    def test_a_key_is_known_for_every_transport(self) -> None:
        """A key that was trusted on first use applies to both UDP and TCP."""
        names = {parse(f"{scheme}://host:9?key=first-use").known_as for scheme in ("udp", "tcp")}
        self.assertEqual(names, {"host:9"})
        self.assertEqual(Address("unix", "", 0, "/run/x").known_as, "/run/x")
