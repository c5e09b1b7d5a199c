"""The fallback load generator for machines without Go. It has the same arguments and output as ``bench/load``.

It supports only relay's binary protocol. It handles TCP and Unix sockets itself, and uses the client library (through
``sdk_load``) for other transports. It uses uvloop if that is installed. In most workloads it is slower than the node.
The ``cpu_s`` in its result shows whether it was the bottleneck.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import socket
import struct
import sys
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final

from relay.bench.sdk_load import SdkConnection, is_plain, open_connection
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.binary import BinaryDecoder, encode_stream
from relay.wire.message import Message

CONNECT_AT_ONCE: Final = 16
LINGER_NONE: Final = struct.pack("ii", 1, 0)
STEPS: Final = 64
"""The number of latency histogram buckets between one power of two and the next."""


def bucket_ns(ns: int) -> int:
    """Return the upper bound of the histogram bucket for a latency. The resolution is 1.6%."""
    if ns < STEPS:
        return ns
    shift = ns.bit_length() - STEPS.bit_length()
    return ((ns >> shift) + 1) << shift


class Client(asyncio.Protocol):
    """One connection to the node.

    Attributes:
        on_message: Receives the node's messages after the handshake.
        sdk_connection: The client library's connection, for transports other than TCP and Unix sockets.
    """

    def __init__(self, run: Run, hello: dict[str, str]) -> None:
        self._run = run
        self._hello = hello
        self._decoder = BinaryDecoder(1 << 24)
        self._waiting: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self.transport: Any = None
        self.sdk_connection: SdkConnection | None = None
        self.on_message: Callable[[Message], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface and start the handshake."""
        self.transport = transport
        self.transport.write(kinds.PREFACE)
        self.begin()

    def begin(self, connection: SdkConnection | None = None) -> None:
        """Send the hello frame on a newly opened connection."""
        self.sdk_connection = connection
        hello = Message(kinds.HELLO, body=json.dumps(self._hello).encode(), codec=kinds.JSON)
        self.send(hello)

    def data_received(self, data: bytes) -> None:
        """Decode and handle the received frames."""
        for message in self._decoder.receive(data):
            self.handle_message(message)

    def handle_message(self, message: Message) -> None:
        """Handle one frame from the node."""
        if message.kind == kinds.PING:
            self.send(Message(kinds.PONG, seq=message.seq))
        elif message.kind == kinds.PONG:
            return
        elif message.kind in (kinds.GOODBYE, kinds.ERROR):
            self._run.fail(message.body.decode("utf-8", "replace"))
            if not self._waiting.done():
                self._waiting.set_exception(RelayError(message.body.decode("utf-8", "replace")))
        elif not self._waiting.done():
            self._waiting.set_result(message)
        elif self.on_message is not None:
            self.on_message(message)

    def lost(self, reason: str) -> None:
        """Record the loss of a client library connection."""
        self._run.fail(reason)
        self.connection_lost(ConnectionError(reason))

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail any pending request."""
        if not self._waiting.done():
            self._waiting.set_exception(exc or ConnectionError("the node closed the connection"))

    def send(self, message: Message) -> None:
        """Send one frame."""
        if self.sdk_connection is None:
            self.transport.write(encode_stream(message))
        else:
            self.sdk_connection.send(message)

    def abort(self) -> None:
        """Drop the connection, with a reset in the case of TCP."""
        if self.sdk_connection is not None:
            self.sdk_connection.abort()
            return
        sock = self.transport.get_extra_info("socket")
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_NONE)
        self.transport.abort()

    async def answer(self) -> Message:
        """Wait for the welcome frame, or for the response to a setup request."""
        return await self._waiting

    async def request(self, message: Message) -> None:
        """Send a setup request and wait for its response."""
        self._waiting = asyncio.get_running_loop().create_future()
        self.send(message)
        await self.answer()


class Run:
    """One run of a workload: its arguments, its counters and the workload implementations."""

    def __init__(self, load: argparse.Namespace) -> None:
        self.load = load
        self.count = 0
        self.sent = 0
        self.errors = 0
        self.first_error = ""
        self.histogram: Counter[int] = Counter()
        self._padding: bytes = b"x" * max(0, load.payload - 16)
        self._tasks: list[asyncio.Task[None]] = []

    def fail(self, text: str) -> None:
        """Count an error."""
        self.errors += 1
        self.first_error = self.first_error or text

    def body(self, at_ns: int) -> bytes:
        """Build a message body that starts with the timestamp ``at_ns``."""
        return f"{at_ns:016x}".encode() + self._padding

    def arrived(self, message: Message) -> None:
        """Count a delivery with its latency."""
        self.count += 1
        self.histogram[bucket_ns(max(0, time.monotonic_ns() - int(message.body[:16], 16)))] += 1

    async def connect(self, user: str = "") -> Client:
        """Open a session."""
        hello = {"token": self.load.token} if self.load.token else {"user": user} if user else {}
        loop = asyncio.get_running_loop()
        scheme, _, rest = self.load.address.partition("://")
        if not is_plain(self.load.address):
            client = Client(self, hello)
            open_connection(self.load.address, client.begin, client.handle_message, client.lost)
        elif scheme == "unix":
            _, client = await loop.create_unix_connection(lambda: Client(self, hello), rest)
        else:
            host, _, port = rest.rpartition(":")
            _, client = await loop.create_connection(lambda: Client(self, hello), host, int(port))
        await client.answer()
        return client

    async def connect_all(self, count: int, user: str = "") -> list[Client]:
        """Open ``count`` sessions, a few at a time."""
        clients: list[Client] = []
        for first in range(0, count, CONNECT_AT_ONCE):
            numbers = range(first, min(first + CONNECT_AT_ONCE, count))
            clients += await asyncio.gather(*(self.connect(f"{user}{number}" if user else "") for number in numbers))
        return clients

    def pace(self, send: Callable[[int, int], None]) -> None:
        """Call ``send(number, intended_ns)`` repeatedly, at the load's ``rate`` in calls per second.

        ``number`` counts the calls from 0, and ``intended_ns`` is the monotonic time for which the call was scheduled.
        """

        async def send_paced() -> None:
            started_at = time.monotonic_ns()
            number = 0
            while True:
                intended = started_at + int(number * 1e9 / self.load.rate)
                wait_s = (intended - time.monotonic_ns()) / 1e9
                if wait_s > 0:
                    await asyncio.sleep(wait_s)
                send(number, intended)
                number += 1

        self._tasks.append(asyncio.get_running_loop().create_task(send_paced()))

    # --- workloads ------------------------------------------------------------------------------------------------

    async def echo(self) -> None:
        """Call the echo procedure repeatedly.

        If ``rate`` is set, make that many calls per second in total. Otherwise, keep ``window`` calls in flight on each
        connection.
        """
        clients = await self.connect_all(self.load.connections, self.load.user)

        def call(client: Client, seq: int, at_ns: int) -> None:
            client.send(Message(kinds.PULL, self.load.procedure, self.body(at_ns), seq=seq))

        def answered(client: Client) -> Callable[[Message], None]:
            def on_reply(message: Message) -> None:
                self.arrived(message)
                if not self.load.rate:
                    call(client, message.seq, time.monotonic_ns())

            return on_reply

        for client in clients:
            client.on_message = answered(client)
        if self.load.rate:
            self.pace(lambda number, at_ns: call(clients[number % len(clients)], number + 2, at_ns))
            return
        for client in clients:
            for seq in range(self.load.window):
                call(client, seq + 2, time.monotonic_ns())

    async def rpc(self) -> None:
        """Run the echo workload with another client as the provider."""
        provider = await self.connect()
        await provider.request(Message(kinds.REGISTER, self.load.procedure, seq=1))
        provider.on_message = lambda load: provider.send(Message(kinds.REPLY, body=load.body, seq=load.seq))
        self.load.window = max(1, self.load.window // self.load.connections)
        await self.echo()

    async def fanout(self) -> None:
        """Publish from one client to many subscribers."""
        clients = await self.connect_all(self.load.connections)
        for client in clients:
            await client.request(Message(kinds.SUBSCRIBE, self.load.channel, seq=1))
        publisher = await self.connect()

        def publish(_: int, at_ns: int) -> None:
            self.sent += 1
            publisher.send(Message(kinds.PUBLISH, self.load.channel, self.body(at_ns)))

        delivered = [0]

        def arrived(message: Message) -> None:
            self.arrived(message)
            delivered[0] += 1
            if not self.load.rate and delivered[0] % len(clients) == 0:
                publish(0, time.monotonic_ns())

        for client in clients:
            client.on_message = arrived
        if self.load.rate:
            self.pace(publish)
            return
        for _ in range(self.load.window):
            publish(0, time.monotonic_ns())

    async def push(self) -> None:
        """Send direct messages between pairs of users."""
        receivers = await self.connect_all(self.load.connections, f"{self.load.user}to")
        senders = await self.connect_all(self.load.connections, f"{self.load.user}from")

        def send(number: int, at_ns: int) -> None:
            self.sent += 1
            pair = number % len(senders)
            to = {kinds.USER: f"{self.load.user}to{pair}"}
            senders[pair].send(Message(kinds.PUSH, "m", self.body(at_ns), fields=to))

        def arrived(message: Message) -> None:
            self.arrived(message)
            if not self.load.rate:
                send(self.sent, time.monotonic_ns())

        for receiver in receivers:
            receiver.on_message = arrived
        if self.load.rate:
            self.pace(send)
            return
        for number in range(self.load.window):
            send(number, time.monotonic_ns())

    async def queue(self) -> None:
        """Run producers and consumers on one queue.

        The node confirms each enqueued message once it is on disk, and the consumers acknowledge each delivery.
        """
        name = f"{self.load.channel}.queue"
        workers = await self.connect_all(self.load.connections, f"{self.load.user}to")
        producers = await self.connect_all(self.load.connections, f"{self.load.user}from")
        window = max(1, self.load.window // len(producers))

        def put(producer: Client) -> None:
            self.sent += 1
            body = self.body(time.monotonic_ns())
            producer.send(Message(kinds.PUSH, "m", body, seq=self.sent & 0xFFFF_FFFF, fields={kinds.QUEUE: name}))

        def consumer_for(worker: Client) -> Callable[[Message], None]:
            def on_delivery(message: Message) -> None:
                self.arrived(message)
                worker.send(Message(kinds.ACK, name, fields={kinds.OFFSET: message.get(kinds.OFFSET)}))

            return on_delivery

        for worker in workers:
            await worker.request(Message(kinds.CONSUME, name, seq=1, fields={kinds.CREDITS: window}))
            worker.on_message = consumer_for(worker)
        for producer in producers:
            producer.on_message = lambda _, producer=producer: put(producer)
            for _ in range(window):
                put(producer)

    async def store(self) -> None:
        """Publish to channels with history, keeping ``window`` unacknowledged publications in flight in total."""
        publishers = await self.connect_all(self.load.connections)

        def publish(publisher: Client, channel: str, waiting: deque[int]) -> None:
            self.sent += 1
            at_ns = time.monotonic_ns()
            waiting.append(at_ns)
            publisher.send(Message(kinds.PUBLISH, channel, self.body(at_ns), seq=self.sent & 0xFFFF_FFFF))

        for number, publisher in enumerate(publishers):
            channel = f"{self.load.channel}.{number % self.load.channels}"
            waiting: deque[int] = deque()

            # Acknowledgements arrive in publication order.
            def answered(
                _: Message, publisher: Client = publisher, channel: str = channel, waiting: deque[int] = waiting
            ) -> None:
                self.count += 1
                self.histogram[bucket_ns(time.monotonic_ns() - waiting.popleft())] += 1
                publish(publisher, channel, waiting)

            publisher.on_message = answered
            for _ in range(max(1, self.load.window // len(publishers))):
                publish(publisher, channel, waiting)

    async def connect_storm(self) -> None:
        """Open and reset sessions continuously, from ``window`` concurrent tasks."""

        async def work(number: int) -> None:
            while True:
                started_at = time.monotonic_ns()
                client = await self.connect(f"{self.load.user}{number}")
                self.count += 1
                self.histogram[bucket_ns(time.monotonic_ns() - started_at)] += 1
                client.abort()

        loop = asyncio.get_running_loop()
        self._tasks += [loop.create_task(work(number)) for number in range(self.load.window)]

    async def idle(self) -> None:
        """Open sessions and leave them idle."""
        self.count = len(await self.connect_all(self.load.connections))


def _emit(value: object) -> None:
    print(json.dumps(value), flush=True)


async def _measure(run: Run) -> None:
    load = run.load
    _emit({"mark": "open"})
    await asyncio.sleep(load.warmup)
    run.histogram.clear()

    _emit({"mark": "begin"})
    count, sent, cpu, started_at = run.count, run.sent, time.process_time(), time.monotonic()
    while (left := started_at + load.seconds - time.monotonic()) > 0:
        await asyncio.sleep(min(left, 1.0))
        elapsed_s = time.monotonic() - started_at
        _emit({"progress": {"at_s": elapsed_s, "rate": (run.count - count) / elapsed_s}})

    counted, elapsed_s, used = run.count - count, time.monotonic() - started_at, time.process_time() - cpu
    _emit({"mark": "end"})
    from relay.bench.load import QUANTILES, percentile_us

    latency = {name: percentile_us(run.histogram, part) for name, part in QUANTILES.items()}
    _emit(
        {
            "count": counted,
            "seconds": elapsed_s,
            "rate": counted / elapsed_s,
            "sent": run.sent - sent,
            "errors": run.errors,
            "first_error": run.first_error,
            "cpu_s": used,
            "latency_us": latency,
            "histogram_ns": {str(ns): count for ns, count in run.histogram.items()},
        }
    )


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, prefix_chars="-")
    for name, kind in (
        ("workload", str),
        ("address", str),
        ("dialect", str),
        ("connections", int),
        ("window", int),
        ("rate", float),
        ("payload", int),
        ("seconds", float),
        ("warmup", float),
        ("channels", int),
        ("token", str),
        ("user", str),
        ("channel", str),
        ("procedure", str),
    ):
        parser.add_argument(f"-{name}", type=kind)
    return parser.parse_args()


async def _main(load: argparse.Namespace) -> None:
    run = Run(load)
    workloads = {
        "echo": run.echo,
        "rpc": run.rpc,
        "fanout": run.fanout,
        "push": run.push,
        "connect": run.connect_storm,
        "idle": run.idle,
        "queue": run.queue,
        "store": run.store,
    }
    workload = workloads.get(load.workload)
    if workload is None or load.dialect != "relay":
        raise RelayError("the Python generator does not support this workload or protocol: install Go")
    await workload()
    await _measure(run)


def main() -> None:
    """Parse the command line and run the workload."""
    load = _arguments()
    try:
        import uvloop

        runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    except ImportError:
        runner = asyncio.Runner()
    try:
        with runner:
            runner.run(_main(load))
    except (RelayError, OSError) as error:
        sys.exit(f"load: {error}")


if __name__ == "__main__":
    main()
