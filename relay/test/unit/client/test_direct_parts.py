"""Tests for the peer-to-peer components that need no network: sequencing, links, NAT detection and hole punching."""

from __future__ import annotations

import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.client.direct.kcp_link import SecureKcpLink
from relay.client.direct.sequencing import FRAMES_MAX, BinaryEncoding, Line, SequencedChannel, TextEncoding
from relay.client.direct.webrtc import may_probe
from relay.errors import RemoteProtocolError
from relay.nat.ice import hole_punch, stun
from relay.nat.ice.hole_punch import HolePuncher, PeerCandidates, PunchPlan, PunchSignal, candidate_addresses
from relay.nat.ice.nat_detection import TICK_S, NatProfile, profile_of
from relay.nat.ice.strategies import Method
from relay.nat.ice.stun import HostPort
from relay.test.support.strategies import runs

HERE, THERE = "93.184.1.1", "93.184.2.2"


class End:
    """One side: what it has written and not yet arrived, and what it was delivered."""

    def __init__(self, early_bytes_max: int = 10_000) -> None:
        self.written: list[Line] = []
        self.got: list[bytes] = []
        self.counted = SequencedChannel(self.written.append, self.got.append, 20, early_bytes_max)


class CountedTests(SynchronousTestCase):
    """Frames above paths that lose, repeat and reorder."""

    @runs(200)
    @given(st.lists(st.tuples(st.integers(0, 1), st.integers(0, 5), st.integers(0, 9)), max_size=80))
    def test_frames_arrive_once_and_in_order(self, steps):
        """Whatever a path did, one more change of it delivers and confirms all."""
        ends = End(), End()
        for side, what, at in steps:
            own, other = ends[side], ends[1 - side]
            if what < 2:
                own.counted.send(b"%d" % own.counted.sent + b" " * at)
            elif what == 2:
                own.counted.again(5 * at)
            elif own.written:
                line = own.written[at % len(own.written)] if what == 3 else own.written.pop(at % len(own.written))
                if what < 5:
                    other.counted.take(line)
                    other.counted.report()
        for end in ends:
            end.written.clear()
        for end in ends:
            end.counted.again(20)
        while any(end.written for end in ends):
            for own, other in (ends, ends[::-1]):
                while own.written:
                    other.counted.take(own.written.pop(0))
                other.counted.report()
        for own, other in (ends, ends[::-1]):
            self.assertEqual([int(each) for each in other.got], list(range(own.counted.sent)))
            self.assertEqual((own.counted.confirmed, own.counted.kept_bytes), (own.counted.sent, 0))

    def test_impossible_sequence_numbers_are_rejected(self):
        """A report of what was not sent, a number beyond the window, more bytes ahead than are held."""
        for line in ((0, 1, b""), (FRAMES_MAX + 1, 0, b"x"), (1, 0, b""), (2, 0, bytes(11))):
            self.assertRaises(RemoteProtocolError, End(10).counted.take, line)

    @runs(200)
    @given(st.binary(max_size=60), st.sampled_from([TextEncoding(), BinaryEncoding()]))
    def test_garbage_round_trips_or_raises_protocol_error(self, data, form):
        """It is lines that are written back alike, or a ``RemoteProtocolError``."""
        try:
            lines = form.split(data)
        except RemoteProtocolError:
            return
        self.assertEqual([line[:2] for line in form.split(form.join(lines))], [line[:2] for line in lines])


class LinkTests(SynchronousTestCase):
    """Two ends with datagrams between them."""

    def ends(self, held_bytes_max: int) -> tuple[SecureKcpLink, SecureKcpLink, list[bytes], list[bytes]]:
        there: list[bytes] = []
        back: list[bytes] = []
        keys = b"a" * 32, b"b" * 32
        return (
            SecureKcpLink(*keys, there.append, 10**6),
            SecureKcpLink(keys[1], keys[0], back.append, held_bytes_max),
            there,
            back,
        )

    def test_lines_survive_packet_loss(self):
        """A fifth of the datagrams is lost; lines arrive whole, unreadable on the way, and no datagram opens twice."""
        one, other, there, back = self.ends(10**6)
        draw, got = random.Random(1), []
        lines = [(number, 0, b"secret" * draw.randrange(2000)) for number in range(1, 30)]
        for line in lines:
            one.write(line)
        for now in range(0, 60_000, 20):
            for sender, datagrams, receiver in ((one, there, other), (other, back, one)):
                sender.flush(now)
                for datagram in [each for each in datagrams if draw.random() > 0.2]:
                    payload = receiver.open(datagram)
                    assert payload is not None and b"secret" not in datagram and receiver.open(datagram) is None
                    got += receiver.take(payload, now)
                datagrams.clear()
        self.assertEqual(got, lines)

    def test_oversized_line_is_rejected_by_header(self):
        """It is refused by its head."""
        one, other, there, _ = self.ends(5000)
        one.write((1, 0, bytes(5000)))
        one.flush(0)
        self.assertRaises(RemoteProtocolError, other.take, other.open(there[0]), 0)


class Recorder:
    """An outlet whose datagrams go nowhere."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, bytes, HostPort, int]] = []
        self.said: list[PunchSignal] = []

    def send(self, socket: int, datagram: bytes, place: HostPort, life: int) -> None:
        self.sent.append((socket, datagram, place, life))

    def more(self, count: int) -> range:
        return range(1, count + 1)

    def say(self, word: PunchSignal) -> None:
        self.said.append(word)


def side(host: str, kind: Any = "easy", *local: HostPort, step: int = 0) -> PeerCandidates:
    """Behind port 5000 of ``host``."""
    return PeerCandidates(host, host.encode(), NatProfile(kind, (host, 5000), step), local)


class PuncherTests(SynchronousTestCase):
    """What one side sends, and when."""

    def begun(
        self, method: Method, other: PeerCandidates, seen: str = THERE, *words: PunchSignal
    ) -> tuple[HolePuncher, Recorder]:
        outlet = Recorder()
        puncher = HolePuncher(side(HERE), other, PunchPlan(True, method, seen, 2), outlet, random.Random(1).randbytes)
        puncher.start()
        for word in words:
            puncher.signal_received(word)
        return puncher, outlet

    def test_waits_for_the_other_side(self):
        """Nothing that can arrive leaves before it is open, and the many ports stay until it says that it missed."""
        puncher, outlet = self.begun("birthday-caller", side(THERE))
        for word, said in (("opened", ["opened"]), ("done", ["opened", "many", "done"]), ("missed", None)):
            for _ in range(500):
                puncher.tick()
            self.assertEqual((outlet.said, puncher.missed), (said or ["opened", "many", "done", "missed"], False))
            if word == "opened":
                self.assertEqual([life for *_, life in outlet.sent], [2])
            puncher.signal_received(word)  # type: ignore[arg-type]  # they are words
        self.assertTrue(puncher.missed)

    def test_birthday_probes_are_rate_limited(self):
        """1024 ports of the one address, no more than 400 probes in any second."""
        puncher, outlet = self.begun("birthday-callee", side(THERE, "random"), THERE, "opened", "many")
        counts = []
        for _ in range(500):
            puncher.tick()
            counts.append(len(outlet.sent))
        places = {place for _, _, place, _ in outlet.sent} - {(THERE, 5000)}
        self.assertEqual(({host for host, _ in places}, len(places) in (1023, 1024)), ({THERE}, True))
        second = round(1 / TICK_S)
        self.assertLessEqual(max(after - before for before, after in zip(counts, counts[second:], strict=False)), 400)

    def test_birthday_at_the_first_socket(self):
        """Once in 385 it is the one that is hit."""
        puncher, outlet = self.begun("birthday-caller", side(THERE), THERE, "opened")
        transaction = stun.decode(outlet.sent[0][1]).transaction
        for _ in range(hole_punch.BIRTHDAY_TICK):
            puncher.tick()
        answer = stun.encode(stun.StunMessage(stun.BINDING, stun.SUCCESS, transaction), THERE.encode())
        puncher.receive(0, answer, (THERE, 5000))
        self.assertEqual(puncher.found, hole_punch.PunchResult(0, (THERE, 5000), "birthday"))

    def test_miss_probability_matches_documentation(self):
        """As the docs and the matrix count on."""
        ports, chance = hole_punch.PORT_MAX + 1 - hole_punch.PORT_MIN, 1.0
        for tried in range(hole_punch.PROBES_MAX):
            chance *= 1 - hole_punch.SOCKETS / (ports - tried)
        self.assertLess(chance, 1 / 470)

    def test_unverified_address_gets_no_port_scan(self):
        """A peer that names another address than the node knows gets only the one port probed."""
        for method in ("predict", "birthday-callee", "birthday-caller"):
            puncher, outlet = self.begun(method, side(THERE, "stepping", step=1), "93.184.3.3", "opened", "many")
            for _ in range(500):
                puncher.tick()
            self.assertEqual({(socket, place) for socket, _, place, _ in outlet.sent}, {(0, (THERE, 5000))})

    def test_unsafe_addresses_are_not_probed(self):
        """Private addresses only behind the same NAT; never loopback, link-local, multicast or low ports."""
        bad = [("127.0.0.1", 5000), ("169.254.169.254", 5000), ("224.0.0.1", 5000), ("10.0.0.1", 53), ("a.b", 5000)]
        for place in bad:
            self.assertEqual(candidate_addresses(side(HERE), side(HERE, "easy", place)), [(HERE, 5000)])
            self.assertEqual(may_probe(f"candidate:1 1 udp 1 {place[0]} 5000 typ host"), place[1] == 53)
        near = ("10.0.0.1", 5000)
        self.assertEqual(candidate_addresses(side(HERE), side(HERE, "easy", near)), [near, (HERE, 5000)])
        self.assertEqual(candidate_addresses(side(HERE), side(THERE, "easy", near)), [(THERE, 5000)])

    def test_probes_without_key_are_ignored(self):
        """Neither a probe nor an answer counts without the key; with it, the real source is taken."""
        puncher, outlet = self.begun("dial", side(THERE))
        transaction = stun.decode(outlet.sent.pop()[1]).transaction
        for kind in (stun.REQUEST, stun.SUCCESS):
            puncher.receive(0, stun.encode(stun.StunMessage(stun.BINDING, kind, transaction), b"wrong"), (THERE, 7))
        self.assertEqual((outlet.sent, puncher.found), ([], None))
        puncher.receive(
            0, stun.encode(stun.StunMessage(stun.BINDING, stun.SUCCESS, transaction), THERE.encode()), (THERE, 7)
        )
        self.assertEqual(puncher.found, hole_punch.PunchResult(0, (THERE, 7), "dial"))

    def test_nat_type_follows_observed_ports(self):
        """By the ports that servers saw."""
        seen = {
            (): "silent",
            (5,): "unknown",
            (5, 5): "easy",
            (5, 7, 8): "stepping",
            (8, 7): "stepping",
            (5, 900): "random",
            (5, 7, 6): "random",
        }
        self.assertEqual({ports: profile_of([(HERE, each) for each in ports]).kind for ports in seen}, seen)
