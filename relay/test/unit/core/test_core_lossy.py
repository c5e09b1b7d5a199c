"""Tests that lossy transports leave droppable frames out of the sequence count, and otherwise behave normally."""

from __future__ import annotations

from functools import partial
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.client.protocol.effects import Send
from relay.config import Config, Limits
from relay.test.support.fixtures.client import ClientHarness
from relay.test.support.fixtures.core import Core, FakeClient, FakePeer
from relay.test.support.fixtures.resuming_client import ResumingClient
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.filters import wrap
from relay.wire.message import Message


class LossyClient(FakeClient):
    """A client on a lossy transport. ``loose`` has the out-of-band frames with their keys."""

    def __init__(self, core: Core, address: str = "", apart: int = kinds.UNRELIABLE) -> None:
        self.core = core
        self.peer = FakePeer(address)
        self.peer.apart = apart
        self.loose: list[tuple[Message, str | None]] = []
        self.peer.loose = self._receive_out_of_band
        self.connection: Any = core.gate.connected(self.peer)
        self.seq = 0

    def _receive_out_of_band(self, frame: bytes, key: str | None) -> None:
        self.loose.append((decode_frame(frame), key))


class OutOfBandClient(LossyClient):
    """A client whose transport also carries independent frames out of band."""

    def __init__(self, core: Core, address: str = "") -> None:
        super().__init__(core, address, kinds.UNRELIABLE | kinds.INDEPENDENT)


class LossyDevice(ResumingClient):
    guest_of = LossyClient


class OutOfBandDevice(ResumingClient):
    guest_of = OutOfBandClient


class SequencingTests(SynchronousTestCase):
    @given(
        st.lists(
            st.tuples(
                st.sampled_from(("up", "down", "break", "away")),
                st.sampled_from((0, kinds.UNRELIABLE, kinds.INDEPENDENT, kinds.UNRELIABLE | kinds.INDEPENDENT)),
                st.integers(0, 3),
                st.booleans(),
            ),
            max_size=30,
        ),
        st.sampled_from((LossyDevice, OutOfBandDevice)),
    )
    @settings(max_examples=150)
    def test_nothing_counted_is_lost_or_done_twice(self, steps: Any, device_of: Any):
        core = Core()
        other = core.connect("other")
        device = device_of(core, "device")
        apart = device.client.peer.apart
        device.send([Message(kinds.SUBSCRIBE, "down", seq=9999)], None)
        other.send(kinds.SUBSCRIBE, "up")
        other.receive()

        up: list[bytes] = []
        down: list[bytes] = []
        for number, (step, flags, reach, noticed) in enumerate(steps):
            body = b"%d" % number
            loose = flags & apart
            if step == "away":
                # A frame for a disconnected session is buffered and counted, and arrives on resume.
                device.read(None)
                down.append(body)
                publish = partial(other.send, kinds.PUBLISH, "down", body, seq=0, flags=flags)
                self.assertTrue(device.break_and_resume(True, publish).resumed)
            elif step == "break":
                device.read(reach)
                self.assertTrue(device.break_and_resume(noticed).resumed)
            elif step == "up" and loose:
                if reach:  # it was not lost
                    device.client.connection.receive(Message(kinds.PUBLISH, "up", b"loose", flags=flags))
            elif step == "up":
                up.append(body)
                message = device.publish("up", body)
                message.flags |= flags
                device.send([message], None if reach else 0)
                if not reach:
                    device.read(None)
                    self.assertTrue(device.break_and_resume(noticed).resumed)
            else:
                if not loose:
                    down.append(body)
                other.send(kinds.PUBLISH, "down", body, seq=0, flags=flags)

        device.read(None)
        self.assertEqual([frame.body for frame in other.receive(kinds.EVENT) if frame.body != b"loose"], up)
        self.assertEqual([frame.body for frame in device.arrived if frame.kind == kinds.EVENT], down)

    def test_only_unreliable_unacknowledged_frames_go_out_of_band(self):
        core = Core()
        guest = LossyClient(core)
        guest.hello(user="ann", features=["resume"])
        guest.send(kinds.SUBSCRIBE, "c")
        plain = core.connect("bob")
        plain.send(kinds.SUBSCRIBE, "c")

        for flags, fields in (
            (0, {}),
            (kinds.UNRELIABLE, {}),
            (kinds.UNRELIABLE | kinds.LATEST, {"conflation_key": "k"}),
        ):
            seq = plain.send(kinds.PUBLISH, "c", b"x", flags=flags, **fields)
            self.assertEqual(plain.reply_to(seq).get(kinds.REACHED), 2)

        self.assertEqual([key for _, key in guest.loose], [None, f"{kinds.EVENT} c\nk"])
        self.assertEqual(len([frame for frame in guest.inbox if frame.kind == kinds.EVENT]), 1)
        self.assertEqual(len([frame for frame in plain.inbox if frame.kind == kinds.EVENT]), 3)
        session = guest.connection.session
        self.assertEqual((session.sent, len(session.unacked)), (2, 2))

    def test_oversized_unreliable_frame_is_counted(self):
        """It takes a sequence number, so that its loss can be reported as a gap."""
        core = Core()
        guest = LossyClient(core)
        guest.hello(user="ann", features=["resume"])
        guest.send(kinds.SUBSCRIBE, "c")
        guest.peer.loose = lambda frame, key: len(frame) < 100
        bob = core.connect("bob")
        for body in (b"small", b"x" * 100):
            seq = bob.send(kinds.PUBLISH, "c", body, flags=kinds.UNRELIABLE)
            self.assertEqual(bob.reply_to(seq).get(kinds.REACHED), 1)
        self.assertEqual([frame.body for frame in guest.inbox if frame.kind == kinds.EVENT], [b"x" * 100])
        self.assertEqual(guest.connection.session.sent, 2)

    def test_filters_are_decoded_for_receiver(self):
        core = Core()
        able, unable = LossyClient(core), LossyClient(core)
        able.hello(user="ann", filters=["gzip"])
        unable.hello(user="bob")
        for guest in (able, unable):
            guest.send(kinds.SUBSCRIBE, "c")
        bob = core.connect("bob")
        wrapped = wrap(b"x" * 100, [kinds.GZIP])
        for body, reached in ((wrapped, 2), (b"junk", None)):
            seq = bob.send(kinds.PUBLISH, "c", body, flags=kinds.UNRELIABLE, filters=(kinds.GZIP,))
            self.assertEqual(bob.reply_to(seq).get(kinds.REACHED), reached)
        self.assertEqual([frame.body for frame, _ in able.loose + unable.loose], [wrapped, b"x" * 100])

    def test_unreliable_frames_before_welcome_are_dropped(self):
        core = Core()
        guest = LossyClient(core)
        guest.connection.receive(Message(kinds.PUBLISH, "c", flags=kinds.UNRELIABLE))
        welcome = guest.hello(user="ann", features=["resume"])
        self.assertEqual((welcome.received, guest.connection.session.received), (0, 0))

    def test_unreliable_frames_count_against_rate_limits(self):
        core = Core(Config(limits=Limits(frames_per_s_max=10)))
        guest = LossyClient(core)
        guest.hello(user="ann")
        for _ in range(200):
            if guest.peer.closed is None:
                guest.connection.receive(Message(kinds.PUBLISH, "c", flags=kinds.UNRELIABLE))
        self.assertEqual(guest.goodbye().name, "rate")


class ClientTests(SynchronousTestCase):
    def test_out_of_band_frames_skip_resume_buffer(self):
        for url, flags, kept in (
            ("udp://h:1", kinds.UNRELIABLE, 0),
            ("udp://h:1", kinds.INDEPENDENT, 1),
            ("tcp://h:1", kinds.UNRELIABLE | kinds.INDEPENDENT, 1),
            ("quic://h:1", kinds.UNRELIABLE, 0),
            ("quic://h:1", kinds.INDEPENDENT, 0),
            ("quic://h:1?form=json", kinds.UNRELIABLE | kinds.INDEPENDENT, 1),
        ):
            bench = ClientHarness(url).start()
            bench.core.requests.tell(Message(kinds.PUBLISH, "c", b"x", flags=flags), bench.now)
            bench.deliver(Message(kinds.EVENT, "c", b"y", flags=flags))
            ledger = bench.core.outbound.ledger
            assert ledger is not None
            self.assertEqual((ledger.sent, ledger.received), (kept, kept), url)

    def test_counted_frame_stays_counted_when_resent(self):
        bench = ClientHarness("tcp://h:1").start()
        outbound = bench.core.outbound
        bench.core.requests.tell(Message(kinds.PUBLISH, "c", b"x", flags=kinds.UNRELIABLE | kinds.NO_ECHO), bench.now)
        bench.core.take(bench.now)
        outbound.apart = kinds.UNRELIABLE
        outbound.resume(0, bench.now)
        sent = [effect.message for effect in bench.core.take(bench.now) if isinstance(effect, Send)]
        self.assertEqual([(message.body, message.flags) for message in sent], [(b"x", kinds.NO_ECHO)])
