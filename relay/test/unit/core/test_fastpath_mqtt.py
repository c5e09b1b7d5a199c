"""Compares MQTT on the fast path (``mqtt_read.c`` and ``mqtt_write.c``) with the Python path."""

from __future__ import annotations

from random import Random
from typing import Any

from relay.config import Config, Limits
from relay.config.auth import Permit
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.packets import PUBACK
from relay.test.campaigns.fastpath_fuzz_mqtt import Device, run_randomly
from relay.test.support.fixtures.fastpath import FastPathCase, request_with
from relay.test.support.fixtures.mqtt import V3, V5, Published, ack, publish, unsubscribe
from relay.wire import kinds
from relay.wire.message import Message


class MqttTests(FastPathCase):
    def pair(self, qos: int, level: int = V3, **options: Any) -> tuple[Device, Device]:
        """Return a publisher and a subscriber, after Python has validated the topic ``room``."""
        sender = Device(self.twins, level)
        receiver = Device(self.twins, level, **options)
        sender.write(publish("room", level=level))
        receiver.subscribe("room", qos)
        return sender, receiver

    def forbid_python(self) -> None:
        """Fail if the compiled node's MQTT adapter reads or writes a packet."""
        for connection in self.twins.sides[0].core.gate.connections:
            if connection.peer.machine is not None:
                vars(connection.peer.machine).update(receive=self.fail, send=self.fail)

    def test_plain_packets_stay_in_compiled_code(self) -> None:
        for level in (V3, V5):
            for published, granted in ((0, 0), (0, 1), (1, 0), (1, 1), (1, 2)):
                self.connect_clients()
                sender, receiver = self.pair(granted, level)
                self.forbid_python()
                self.assertEqual(sender.write(*(publish("room", b"x", published, n, level=level) for n in (7, 8))), 0)
                qos = min(published, granted)
                self.assertEqual(receiver.read(), [Published("room", b"x", qos, id=n * qos) for n in (1, 2)])
                self.assertEqual(sender.read(), [(PUBACK, 7, 0), (PUBACK, 8, 0)] * published)
                receiver.write(ack(PUBACK, 2), ack(PUBACK, 1), ack(PUBACK, 1))

    def test_publications_cross_protocols(self) -> None:
        sender, receiver = self.pair(1)
        self.bob.send(request_with(kinds.SUBSCRIBE, "room"))
        self.bob.take()
        self.assertEqual(sender.write(publish("room", b"{}"), publish("room", b"a", 1, 1), publish("room", b"\0")), 0)
        self.assertEqual(
            [(message.codec, message.flags) for message in self.bob.take()],
            [(kinds.JSON, kinds.UNRELIABLE), (kinds.TEXT, 0), (kinds.RAW, kinds.UNRELIABLE)],
        )
        receiver.read()
        self.forbid_python()
        self.assertEqual(self.ann.send(Message(kinds.PUBLISH, "room", b"native")), 0)
        self.assertEqual(receiver.read(), [Published("room", b"native", 1, id=2)])

    def test_mqtt_5_reports_missing_subscribers(self) -> None:
        sender, receiver = self.pair(0, V5)
        self.bob.send(request_with(kinds.UNSUBSCRIBE, "room"))
        receiver.write(unsubscribe(2, "room", level=V5))
        self.assertEqual(sender.write(publish("room", b"x", 1, 9, level=V5)), 0)
        self.assertEqual(sender.read(), [(PUBACK, 9, 0x10)])

    def test_topic_that_another_client_has_used_still_needs_permission(self) -> None:
        sender, receiver = self.pair(1, V5)
        self.assertEqual(sender.write(publish("room", b"allowed", 1, 1, level=V5)), 0)
        receiver.read()
        self.twins.both(lambda side: setattr(side.core, "permit", Permit(publish=("other",))))
        narrow = Device(self.twins, V5)
        narrow.write(publish("room", b"x", level=V5), publish("room", b"x", 1, 2, level=V5))
        self.assertEqual(([message[:3] for message in narrow.read()], receiver.read()), ([(PUBACK, 2, 0x87)], []))

    def test_durable_channel_is_acknowledged_after_storing(self) -> None:
        sender = Device(self.twins)
        for number in (1, 2):  # the second time, the topic and its route are cached
            sender.write(publish("safe", b"x", 1, number))
            self.assertEqual(sender.read(), [])
            self.twins.both(lambda side: side.core.store())
            self.twins.agree()
            self.assertEqual(sender.read(), [(PUBACK, number, 0)])

    def test_full_window_queues_messages(self) -> None:
        sender, receiver = self.pair(1, V5, properties={codec.RECEIVE_MAX: 2})
        for number in range(1, 4):
            sender.write(publish("room", b"x", 1, number, level=V5))
        self.assertEqual([message.id for message in receiver.read()], [1, 2])
        receiver.write(ack(PUBACK, 1))
        self.assertEqual([message.id for message in receiver.read()], [3])

    def test_packet_ids_wrap_and_skip_those_in_use(self) -> None:
        sender, receiver = self.pair(1)
        sender.write(publish("room", b"x", 1, 1))
        for side in self.twins.sides:
            *_, last = side.core.gate.connections
            vars(last.peer.machine)["_session_state"].window._last_number = 0xFFFE
        sender.write(publish("room", b"x", 1, 2), publish("room", b"x", 1, 3))
        self.assertEqual([message.id for message in receiver.read()], [1, 0xFFFF, 2])

    def test_fast_path_continues_after_a_split_packet(self) -> None:
        sender, receiver = self.pair(0)
        data = publish("room", b"x" * 200) * 5
        for cut in (1, 2, 3, 100):
            self.assertEqual(sender.write(data[:cut]) + sender.write(data[cut:]), 1)
            self.assertEqual(len(receiver.read()), 5)

    def test_malformed_packets_close_the_connection(self) -> None:
        for level, packet in (
            (V3, b"\x30\x86\x00\0\4room"),
            (V3, b"\x30\x05\0\4roo"),
            (V3, b"\x30\x01\0"),
            (V3, b"\x32\x08\0\4room\0\0"),
            (V3, b"\x32\x07\0\4room\1"),
            (V5, b"\x30\x06\0\4room"),
            (V3, b"\x40\x02\0\0"),
            (V3, b"\x40\x01\1"),
            (V3, b"\x30\xff\xff\xff\xff\1"),
            (V3, publish("room", b"x" * 5000)),
        ):
            self.connect_clients(config=Config(limits=Limits(frame_bytes_max=4096)))
            sender, receiver = self.pair(0, level)
            good = publish("room", b"x", level=level)
            sender.write(good, packet, good)
            self.assertEqual(len(receiver.read()), 1, packet)
            self.assertTrue(self.twins.sides[0].transports[sender.number].ended, packet)

    def test_corrupted_packets(self) -> None:
        random = Random(1)
        for round_ in range(60):
            if round_ % 10 == 0:
                self.connect_clients()
                self.pair(1)
            level = random.choice((V3, V5))
            packets = publish("room", b"[1]", 1, 1, level=level), ack(PUBACK, 1), publish("room", b"x", level=level)
            data = bytearray(b"".join(packets))
            data[random.randrange(len(data))] = random.choice((0, 1, 0x80, 0xFF, random.randrange(256)))
            Device(self.twins, level).write(bytes(data))

    def test_random_traffic(self) -> None:
        for seed in range(12):
            self.connect_clients(
                "browser" if seed % 2 else "tcp", config=Config(limits=Limits(frames_per_s_max=seed % 3 * 300))
            )
            run_randomly(self.twins, self.ann, Random(seed))
