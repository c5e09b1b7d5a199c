"""Tests for the peer-to-peer components that need no network: sequencing, links, NAT detection and hole punching."""

from __future__ import annotations

import asyncio
import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.client.direct.kcp_link import SecureKcpLink
from relay.client.direct.sequencing import FRAMES_MAX, BinaryEncoding, Line, SequencedChannel, TextEncoding
from relay.client.direct.services import race
from relay.client.direct.webrtc import may_probe
from relay.errors import RemoteProtocolError
from relay.nat.ice import hole_punch, stun
from relay.nat.ice.hole_punch import HolePuncher, PeerCandidates, PunchPlan, PunchSignal, candidate_addresses
from relay.nat.ice.nat_detection import TICK_S, NatProfile, classify_nat
from relay.nat.ice.strategies import Method
from relay.nat.ice.stun import HostPort
from relay.test.support.strategies import runs

LOCAL_HOST = "93.184.1.1"
PEER_HOST = "93.184.2.2"
PATH_ACTIONS = ["send", "send", "resend", "duplicate", "deliver", "lose"]


class End:
    """One end of a sequenced channel, with its frames in flight and the frames delivered to it."""

    def __init__(self, early_bytes_max: int = 10_000) -> None:
        self.written: list[Line] = []
        self.received: list[bytes] = []
        self.channel = SequencedChannel(self.written.append, self.received.append, 20, early_bytes_max)


class CountedTests(SynchronousTestCase):
    @runs(200)
    @given(st.lists(st.tuples(st.integers(0, 1), st.sampled_from(PATH_ACTIONS), st.integers(0, 9)), max_size=80))
    def test_frames_arrive_once_and_in_order(self, steps):
        """After any loss, duplication and reordering, one retransmission delivers and confirms everything."""
        ends = End(), End()
        for side, action, amount in steps:
            own = ends[side]
            other = ends[1 - side]
            if action == "send":
                own.channel.send(b"%d" % own.channel.sent + b" " * amount)
            elif action == "resend":
                own.channel.again(5 * amount)
            elif own.written:
                index = amount % len(own.written)
                line = own.written[index]
                if action != "duplicate":
                    del own.written[index]
                if action != "lose":
                    other.channel.take(line)
                    other.channel.report()

        for end in ends:
            end.written.clear()
        for end in ends:
            end.channel.again(20)
        while any(end.written for end in ends):
            for own, other in (ends, ends[::-1]):
                while own.written:
                    other.channel.take(own.written.pop(0))
                other.channel.report()

        for own, other in (ends, ends[::-1]):
            self.assertEqual([int(frame) for frame in other.received], list(range(own.channel.sent)))
            self.assertEqual((own.channel.confirmed, own.channel.kept_bytes), (own.channel.sent, 0))

    def test_impossible_sequence_numbers_are_rejected(self):
        """The cases include an ack of an unsent frame, a number beyond the window, and too many early bytes."""
        for line in ((0, 1, b""), (FRAMES_MAX + 1, 0, b"x"), (1, 0, b""), (2, 0, bytes(11))):
            self.assertRaises(RemoteProtocolError, End(10).channel.take, line)

    @runs(200)
    @given(st.binary(max_size=60), st.sampled_from([TextEncoding(), BinaryEncoding()]))
    def test_garbage_round_trips_or_raises_protocol_error(self, data, form):
        try:
            lines = form.split(data)
        except RemoteProtocolError:
            return
        self.assertEqual([line[:2] for line in form.split(form.join(lines))], [line[:2] for line in lines])


class LinkTests(SynchronousTestCase):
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

    def test_key_changes_hourly(self):
        one, other, there, _ = self.ends(10**6)
        for minutes in (0, 59, 60, 61, 120):
            one.take(b"?", minutes * 60_000)
        epochs = [datagram[1] for datagram in there]
        self.assertEqual(epochs, [0, 0, 1, 1, 2])
        self.assertEqual([other.open(datagram) for datagram in there], [b"!"] * 5)

    def test_lines_survive_packet_loss(self):
        one, other, there, back = self.ends(10**6)
        draw = random.Random(1)
        received = []
        lines = [(number, 0, b"secret" * draw.randrange(2000)) for number in range(1, 30)]
        for line in lines:
            one.write(line)

        for now in range(0, 60_000, 20):
            for sender, datagrams, receiver in ((one, there, other), (other, back, one)):
                sender.flush(now)
                for datagram in [sent for sent in datagrams if draw.random() > 0.2]:
                    payload = receiver.open(datagram)
                    assert payload is not None and b"secret" not in datagram and receiver.open(datagram) is None
                    received += receiver.take(payload, now)
                datagrams.clear()
        self.assertEqual(received, lines)

    def test_oversized_line_is_rejected_by_header(self):
        one, other, there, _ = self.ends(5000)
        one.write((1, 0, bytes(5000)))
        one.flush(0)
        self.assertRaises(RemoteProtocolError, other.take, other.open(there[0]), 0)


class Recorder:
    """Records a hole puncher's datagrams and signals instead of sending them."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, bytes, HostPort, int]] = []
        self.signals: list[PunchSignal] = []

    def send(self, socket: int, datagram: bytes, place: HostPort, life: int) -> None:
        self.sent.append((socket, datagram, place, life))

    def more(self, count: int) -> range:
        return range(1, count + 1)

    def say(self, word: PunchSignal) -> None:
        self.signals.append(word)


def side(host: str, kind: Any = "easy", *local: HostPort, step: int = 0) -> PeerCandidates:
    """Build the candidates of a peer whose public address is port 5000 of ``host``."""
    return PeerCandidates(host, host.encode(), NatProfile(kind, (host, 5000), step), local)


class PuncherTests(SynchronousTestCase):
    def start_puncher(
        self, method: Method, other: PeerCandidates, seen: str = PEER_HOST, *words: PunchSignal
    ) -> tuple[HolePuncher, Recorder]:
        outlet = Recorder()
        puncher = HolePuncher(
            side(LOCAL_HOST), other, PunchPlan(True, method, seen, 2), outlet, random.Random(1).randbytes
        )
        puncher.start()
        for word in words:
            puncher.signal_received(word)
        return puncher, outlet

    def test_waits_for_the_other_side(self):
        """Only a low-TTL probe is sent before the peer signals "opened", and each later phase waits for the peer."""
        puncher, outlet = self.start_puncher("birthday-caller", side(PEER_HOST))
        for word, signals in (("opened", ["opened"]), ("done", ["opened", "many", "done"]), ("missed", None)):
            for _ in range(500):
                puncher.tick()
            self.assertEqual(
                (outlet.signals, puncher.has_failed), (signals or ["opened", "many", "done", "missed"], False)
            )
            if word == "opened":
                self.assertEqual([life for *_, life in outlet.sent], [2])
            puncher.signal_received(word)  # type: ignore[arg-type]  # they are words
        self.assertTrue(puncher.has_failed)

    def test_birthday_probes_are_rate_limited(self):
        puncher, outlet = self.start_puncher("birthday-callee", side(PEER_HOST, "random"), PEER_HOST, "opened", "many")
        counts = []
        for _ in range(500):
            puncher.tick()
            counts.append(len(outlet.sent))

        places = {place for _, _, place, _ in outlet.sent} - {(PEER_HOST, 5000)}
        self.assertEqual(({host for host, _ in places}, len(places) in (1023, 1024)), ({PEER_HOST}, True))
        second = round(1 / TICK_S)
        self.assertLessEqual(max(after - before for before, after in zip(counts, counts[second:], strict=False)), 400)

    def test_birthday_at_the_first_socket(self):
        """The probe may hit the original socket instead of one of the extra ones."""
        puncher, outlet = self.start_puncher("birthday-caller", side(PEER_HOST), PEER_HOST, "opened")
        transaction = stun.decode(outlet.sent[0][1]).transaction
        for _ in range(hole_punch.BIRTHDAY_TICK):
            puncher.tick()
        answer = stun.encode(stun.StunMessage(stun.BINDING, stun.SUCCESS, transaction), PEER_HOST.encode())
        puncher.receive(0, answer, (PEER_HOST, 5000))
        self.assertEqual(puncher.result, hole_punch.PunchResult(0, (PEER_HOST, 5000), "birthday"))

    def test_birthday_at_the_announced_port(self):
        """A random NAT may give one of the peer's extra sockets the port that the peer has announced."""
        puncher, outlet = self.start_puncher("birthday-callee", side(PEER_HOST, "random"), PEER_HOST, "opened")
        for _ in range(hole_punch.BIRTHDAY_TICK):
            puncher.tick()
        transaction = stun.decode(outlet.sent[-1][1]).transaction
        answer = stun.encode(stun.StunMessage(stun.BINDING, stun.SUCCESS, transaction), PEER_HOST.encode())
        puncher.receive(0, answer, (PEER_HOST, 5000))
        self.assertEqual(puncher.result, hole_punch.PunchResult(0, (PEER_HOST, 5000), "birthday"))

    def test_miss_probability_matches_documentation(self):
        ports = hole_punch.PORT_MAX + 1 - hole_punch.PORT_MIN
        chance = 1.0
        for tried in range(hole_punch.PROBES_MAX):
            chance *= 1 - hole_punch.BIRTHDAY_SOCKETS / (ports - tried)
        self.assertLess(chance, 1 / 470)

    def test_unverified_address_gets_no_port_scan(self):
        for method in ("predict", "birthday-callee", "birthday-caller"):
            puncher, outlet = self.start_puncher(
                method, side(PEER_HOST, "stepping", step=1), "93.184.3.3", "opened", "many"
            )
            for _ in range(500):
                puncher.tick()
            self.assertEqual({(socket, place) for socket, _, place, _ in outlet.sent}, {(0, (PEER_HOST, 5000))})

    def test_unsafe_addresses_are_not_probed(self):
        """Special addresses and low ports are never probed."""
        bad = [("127.0.0.1", 5000), ("169.254.169.254", 5000), ("224.0.0.1", 5000), ("10.0.0.1", 53), ("a.b", 5000)]
        for place in bad:
            self.assertEqual(
                candidate_addresses(side(LOCAL_HOST), side(LOCAL_HOST, "easy", place)), [(LOCAL_HOST, 5000)]
            )
            self.assertEqual(may_probe(f"candidate:1 1 udp 1 {place[0]} 5000 typ host"), place[1] == 53)

    def test_private_addresses_go_first_only_behind_the_same_nat(self):
        near = ("10.0.0.1", 5000)
        self.assertEqual(
            candidate_addresses(side(LOCAL_HOST), side(LOCAL_HOST, "easy", near)), [near, (LOCAL_HOST, 5000)]
        )
        self.assertEqual(
            candidate_addresses(side(LOCAL_HOST), side(PEER_HOST, "easy", near)), [(PEER_HOST, 5000), near]
        )

    def test_probes_without_key_are_ignored(self):
        puncher, outlet = self.start_puncher("dial", side(PEER_HOST))
        transaction = stun.decode(outlet.sent.pop()[1]).transaction
        for kind in (stun.REQUEST, stun.SUCCESS):
            puncher.receive(0, stun.encode(stun.StunMessage(stun.BINDING, kind, transaction), b"wrong"), (PEER_HOST, 7))
        self.assertEqual((outlet.sent, puncher.result), ([], None))

        puncher.receive(
            0,
            stun.encode(stun.StunMessage(stun.BINDING, stun.SUCCESS, transaction), PEER_HOST.encode()),
            (PEER_HOST, 7),
        )
        self.assertEqual(puncher.result, hole_punch.PunchResult(0, (PEER_HOST, 7), "dial"))

    def test_nat_type_follows_observed_ports(self):
        expected = {
            (): "silent",
            (5,): "unknown",
            (5, 5): "easy",
            (5, 7, 8): "stepping",
            (8, 7): "stepping",
            (5, 900): "random",
            (5, 7, 6): "random",
        }
        self.assertEqual(
            {ports: classify_nat([(LOCAL_HOST, port) for port in ports]).kind for ports in expected}, expected
        )


class RaceTests(SynchronousTestCase):
    def test_first_coroutine_wins_a_tie(self):
        async def answer():
            return "answered"

        async def give_up():
            raise TimeoutError

        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            self.assertEqual(runner.run(race(answer(), *(give_up() for _ in range(200)))), "answered")
