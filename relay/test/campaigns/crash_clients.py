"""Clients for the crash campaign: raw connections that record every reply and never retry."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import msgspec

from relay.test.campaigns.crash_record import ChannelRecord, QueueRecord
from relay.wire import kinds
from relay.wire.binary import BinaryDecoder, encode_stream
from relay.wire.handshake import HistoryEnd, HistoryOptions, read, write
from relay.wire.message import Message

READ_BYTES: Final = 262_144
FRAME_BYTES_MAX: Final = 16_777_216
PAGE: Final = 1000


class Bare:
    """A raw connection to the node. Subclasses override ``begin``, ``heard`` and ``ended``."""

    def __init__(self, port: int, user: str) -> None:
        self.port = port
        self.user = user
        self.seq = 0
        self.open = asyncio.Event()
        self.writer: asyncio.StreamWriter | None = None

    async def run(self) -> None:
        """Connect, log in, and handle frames until the connection closes."""
        try:
            reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port)
            hello = write(kinds.HELLO, {"user": self.user})
            self.writer.write(kinds.PREFACE + encode_stream(hello))
            decoder = BinaryDecoder(FRAME_BYTES_MAX)
            while data := await reader.read(READ_BYTES):
                for message in decoder.receive(data):
                    if message.kind == kinds.WELCOME:
                        self.open.set()
                        self.begin()
                    elif message.kind == kinds.PING:
                        self.say(Message(kinds.PONG, seq=message.seq))
                    else:
                        self.heard(message)
        except OSError:
            pass  # the node was killed, so the outcome of requests in flight is unknown
        finally:
            if self.writer is not None:
                self.writer.close()
            self.ended()

    def say(self, message: Message) -> None:
        """Send a frame, or drop it if the connection is closed."""
        assert self.writer is not None
        if not self.writer.is_closing():
            self.writer.write(encode_stream(message))

    def ask(self, message: Message) -> int:
        """Send a request, and return its ``seq``."""
        self.seq += 1
        message.seq = self.seq
        self.say(message)
        return self.seq

    def begin(self) -> None:
        """Called when the handshake has completed."""

    def heard(self, message: Message) -> None:
        """Called for each frame other than a welcome or ping."""

    def ended(self) -> None:
        """Called when the connection has closed."""


class Source(Bare):
    """A client that keeps ``window`` requests in flight. Their bodies are ``PREFIX.USER.n``."""

    def __init__(self, port: int, user: str, prefix: str, window: int) -> None:
        super().__init__(port, user)
        self.prefix = prefix
        self.window = window
        self.in_flight: dict[int, bytes] = {}
        self.count = 0

    def begin(self) -> None:
        """Fill the window."""
        assert self.writer is not None
        while len(self.in_flight) < self.window and not self.writer.is_closing():
            body = f"{self.prefix}.{self.user}.{self.count}".encode()
            self.count += 1
            self.in_flight[self.put(body)] = body

    def heard(self, message: Message) -> None:
        """Record the outcome of a request, and send another."""
        body = self.in_flight.pop(message.seq, None)
        if body is None:
            return
        if message.kind == kinds.REPLY:
            self.acknowledged(body, message)
        elif message.get(kinds.OUTCOME) == "not_done":
            self.refused(body)
        else:
            self.lost(1)
        self.begin()

    def ended(self) -> None:
        """Record the outcome of the requests in flight as unknown."""
        self.lost(len(self.in_flight))

    def put(self, body: bytes) -> int:
        """Send one message, and return its ``seq``."""
        raise NotImplementedError

    def acknowledged(self, body: bytes, reply: Message) -> None:
        """Record that the node has stored ``body``."""
        raise NotImplementedError

    def refused(self, body: bytes) -> None:
        """Record that the node has definitely not stored ``body``."""
        raise NotImplementedError

    def lost(self, count: int) -> None:
        """Record that the outcome of ``count`` requests is unknown."""
        raise NotImplementedError


class Publisher(Source):
    """Publishes to a channel."""

    def __init__(self, port: int, user: str, prefix: str, window: int, channel: str, record: ChannelRecord) -> None:
        super().__init__(port, user, prefix, window)
        self.channel = channel
        self.record = record

    def put(self, body: bytes) -> int:
        self.record.send(f"{self.prefix}.{self.user}", body)
        return self.ask(Message(kinds.PUBLISH, self.channel, body))

    def acknowledged(self, body: bytes, reply: Message) -> None:
        self.record.ack(body, reply.get(kinds.OFFSET), reply.get(kinds.EPOCH))

    def refused(self, body: bytes) -> None:
        self.record.refuse(body)

    def lost(self, count: int) -> None:
        self.record.outcomes.unknown += count


class Putter(Source):
    """Puts messages into a queue."""

    def __init__(self, port: int, user: str, prefix: str, window: int, queue: str, record: QueueRecord) -> None:
        super().__init__(port, user, prefix, window)
        self.queue = queue
        self.record = record

    def put(self, body: bytes) -> int:
        return self.ask(Message(kinds.PUSH, "job", body, fields={kinds.QUEUE: self.queue}))

    def acknowledged(self, body: bytes, reply: Message) -> None:
        self.record.ack(body, reply.get(kinds.OFFSET))

    def refused(self, body: bytes) -> None:
        self.record.refuse(body)

    def lost(self, count: int) -> None:
        self.record.outcomes.unknown += count


class Subscriber(Bare):
    """Records every event of a channel."""

    def __init__(self, port: int, user: str, channel: str, record: ChannelRecord) -> None:
        super().__init__(port, user)
        self.channel = channel
        self.record = record
        self.events = 0

    def begin(self) -> None:
        self.ask(Message(kinds.SUBSCRIBE, self.channel))

    def heard(self, message: Message) -> None:
        """Record an event. The node must have stored it before sending it."""
        if message.kind == kinds.EVENT:
            self.events += 1
            self.record.tell(message.get(kinds.OFFSET), message.body, message.get(kinds.EPOCH))


class Consumer(Bare):
    """Consumes a queue, and acknowledges each message."""

    def __init__(self, port: int, user: str, queue: str, credits: int, record: QueueRecord) -> None:
        super().__init__(port, user)
        self.queue = queue
        self.credits = credits
        self.record = record
        self.settling: dict[int, bytes] = {}
        self.count = 0

    def begin(self) -> None:
        self.ask(Message(kinds.CONSUME, self.queue, fields={kinds.CREDITS: self.credits}))

    def heard(self, message: Message) -> None:
        """Record and acknowledge a delivery, or record that an acknowledgement was confirmed."""
        if message.kind == kinds.PUSH:
            self.count += 1
            number = message.get(kinds.OFFSET)
            self.record.deliver(message.body, number)
            seq = self.ask(Message(kinds.ACK, self.queue, fields={kinds.OFFSET: number}))
            self.settling[seq] = message.body
        elif message.kind == kinds.REPLY and message.seq in self.settling:
            self.record.settle(self.settling.pop(message.seq))


class Reader(Bare):
    """Reads channel histories and the state of queues."""

    def __init__(self, port: int) -> None:
        super().__init__(port, "reader")
        self._answers: dict[int, asyncio.Future[Message]] = {}
        self._pages: dict[int, list[Message]] = {}

    def heard(self, message: Message) -> None:
        """Collect the parts of a response until the final one arrives."""
        future = self._answers.get(message.seq)
        if future is None:
            return
        if message.flags & kinds.MORE:
            self._pages[message.seq].append(message)
        elif not future.done():
            future.set_result(message)

    async def answer(self, message: Message) -> tuple[Message, list[Message]]:
        """Send a request, and return the final response and the parts that preceded it."""
        await self.open.wait()
        future: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        seq = self.ask(message)
        self._answers[seq], self._pages[seq] = future, []
        final = await future
        if final.kind != kinds.REPLY:
            raise RuntimeError(f"{message.describe()}: {final.body!r}")
        del self._answers[seq]
        return final, self._pages.pop(seq)

    async def history(self, channel: str, after: int) -> tuple[list[tuple[int, bytes]], str]:
        """Return the offset and body of each publication after offset ``after``, and the epoch."""
        rows: list[tuple[int, bytes]] = []
        while True:
            options = HistoryOptions(after=rows[-1][0] if rows else after, limit=PAGE)
            final, page = await self.answer(write(kinds.HISTORY, options, name=channel))
            rows += [(message.get(kinds.OFFSET), message.body) for message in page]
            end = read(final, HistoryEnd)
            if not end.next:
                return rows, end.epoch

    async def queue(self, queue: str) -> dict[str, Any]:
        """Return the node's response to an ``info`` request for ``queue``."""
        final, _ = await self.answer(write(kinds.QUEUE_KIND, {"op": "info"}, name=queue))
        info: dict[str, Any] = msgspec.json.decode(final.body)
        return info
