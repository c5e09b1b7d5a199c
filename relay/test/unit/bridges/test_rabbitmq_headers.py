"""Tests that a RabbitMQ message whose headers pika cannot decode still reaches the source."""

import struct
from unittest.mock import Mock

from pika import frame, spec
from pika.channel import Channel
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers import rabbitmq
from relay.bridges.brokers.interfaces import ConnectionParams, UnreadableRecord
from relay.config.bridges import Bridge, Source


def header_frame(depth):
    """Encode the header of a message of four bytes, with tables nested ``depth`` deep, which pika refuses to do."""
    table = struct.pack(">I", 0)
    for _ in range(depth):
        entry = b"\x01aF" + table
        table = struct.pack(">I", len(entry)) + entry
    payload = struct.pack(">HHQH", spec.BasicProperties.INDEX, 0, 4, spec.BasicProperties.FLAG_HEADERS) + table
    return frame.decode_frame(struct.pack(">BHI", spec.FRAME_HEADER, 1, len(payload)) + payload + b"\xce")[1]


class NestedHeaderTests(SynchronousTestCase):
    def read_message(self, depth):
        channel = rabbitmq._Adapter._create_channel(Mock(), 1, lambda channel: None)
        channel._set_state(Channel.OPEN)

        class OpenConnection:
            def __init__(self, *arguments):
                self.channel = channel

            async def open(self):
                pass

            async def wait(self, request, *arguments, **options):
                self.result = request(*arguments, **options)

        self.patch(rabbitmq, "_Connection", OpenConnection)
        clock = Clock()
        params = ConnectionParams(clock, Bridge(kind="rabbitmq"), "in", "n1")
        reader = rabbitmq.Reader(params, Source(name="in", topic="orders"))
        self.successResultOf(Deferred.fromCoroutine(reader.open()))

        delivery = frame.Method(1, spec.Basic.Deliver(reader._connection.result, 7, routing_key="orders"))
        for part in (delivery, header_frame(depth), frame.Body(1, b"body")):
            channel._handle_content_frame(part)
        reading = Deferred.fromCoroutine(reader.read())
        clock.advance(5)
        [record] = self.successResultOf(reading)
        return isinstance(record, UnreadableRecord), record.topic, record.value, record.ack_handle

    def test_message_within_the_limit_is_read(self):
        self.assertEqual(self.read_message(depth=3), (False, "orders", b"body", 7))

    def test_deeper_message_becomes_a_dead_letter(self):
        self.assertEqual(self.read_message(depth=40), (True, "orders", b"body", 7))
