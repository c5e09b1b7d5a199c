"""Sends valid and mutated frames to ``Twins`` while the nodes' state keeps changing.

Frames must give the same results singly and in runs, and nothing may be logged as a bug.

python -m relay.test.campaigns.runs_fuzz [--seconds 60 | --walks 200] [--seed 0] [--part NAME]

The parts are one node, a cluster, MQTT, and the decoders alone, which get through far more mutated frames.
"""

from __future__ import annotations

import argparse
import itertools
import random
import time
from collections.abc import Callable

import msgspec
from twisted.logger import LogEvent, LogLevel, formatEvent, globalLogBeginner

from relay.compiled import describe_build
from relay.config import Config, Limits, Slow, Timing
from relay.config.auth import Permit
from relay.dialects.relay_v1 import BinaryMessages, JsonMessages
from relay.errors import RemoteProtocolError
from relay.internode import codec
from relay.test.campaigns import runs_fuzz_mqtt
from relay.test.support.models.twins import ANYTHING, FORMS, Client, Guest, Marker, Side, Twins
from relay.wire import internode, kinds
from relay.wire.frame_decoder import FrameDecoder
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.senders import sender_of

USERS = ("ann", "bob", "doomed", "")
CHANNELS = (*("room", "hall.a", "quiet") * 5, "stamped", "last", "lossy", "kept", "safe", "safe", "$sys", "a..b")
PROCEDURES = (*("add", "many") * 6, "far.x", "nobody", "$own")
HANDLERS = ("echo", "echo", "large", "upper", "tagged", "refuses", "who", "later", "parts", "tells", "closes")
NARROW = Permit(publish=("room",), subscribe=("**",), push=("ann", "{user}"), call=("add", "own.echo"), bind=("**",))
SIZES = (0, 1, 20, 20, 20, 100, 113, 114, 300, 2100)
BODIES = (
    b'{"a": [1, -0.5e+3, true, null], "b": {"c": "\\u00e9\\ud83d\\ude00\\n"}}',
    '"grüße 😀"'.encode(),
    b" 1",
    b"[1,]",
    b'"\\ud83d"',
    b"[" * 40 + b"]" * 40,
    b'say "hi"\n\x01\\\x7f',
    b"\xed\xa0\x80",
)
METADATA = (
    {"a": "b"},
    {"a": "b"},
    {"é\n": '"😀"', "b": ""},
    {},
    {"relay.x": "y"},
    {"wamp.disclose": "admin"},
    {"a": "b" * 90},
)
STALENESS_FIELDS = (
    {kinds.CONFLATION_KEY: "k", kinds.TTL_MS: 60_000},
    {kinds.TTL_MS: 50, kinds.METADATA: {"a": "b"}, kinds.CONFLATION_KEY: 'é"\n'},
    {kinds.CONFLATION_KEY: "k" * 90},
    {kinds.CONFLATION_KEY: ""},
    {kinds.TTL_MS: 0},
    {kinds.TTL_MS: 2**56 - 1},
)
FRAGMENTS = (
    b"",
    b"\0",
    b"0",
    b"9999999999",
    b" ",
    b"}",
    b'"',
    b',"seq":1',
    b',"user":"eve"',
    b',"body":1',
    b',"a":{"b":1',
)
CLIENTS = 7
MUTATED = 0.01
"""The fraction of a walk's frames that is mutated. It is small because many of them end their connection."""


def configuration(rng: random.Random) -> Config:
    """Return a random configuration with limits that are low enough to be reached."""
    return Config(
        limits=Limits(
            pending_pulls_max=rng.choice((5, 1000, 1000, 1000)),
            pending_bytes_max=rng.choice((2500, 1 << 20, 1 << 20)),
            frame_bytes_max=100_000,
            metadata_bytes_max=rng.choice((100, 4096)),
            frames_per_s_max=rng.choice((0, 0, 100, 10_000)),
            bytes_per_s_max=rng.choice((0, 0, 20_000, 1 << 30)),
        ),
        timing=Timing(resume_bytes_max=rng.choice((9000, *[1 << 20] * 3)), resume_ack_bytes=rng.choice((1500, 9000))),
        slow=Slow(queue_bytes_max=rng.choice((100_000, 1 << 20))),
    )


class Walk:
    """A random sequence of reads and changes, applied to both nodes."""

    nodes = 1

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        self.twins = Twins(configuration(rng), self.nodes)
        self.seq = 0
        self.unhooked = ["room", "kept", "safe", "add", "far.*", "m"]
        if rng.random() < 0.1:
            self.twins.both(Side.trace)
        self.clients = [self.arrive() for _ in range(CLIENTS)]

    def arrive(self, was: Client | None = None) -> Client:
        """Connect a client with random subscriptions and registrations."""
        rng = self.rng
        self.twins.permit(NARROW if rng.random() < 0.15 else ANYTHING)
        form = rng.choice(("tcp", "ws", "browser", "browser", *FORMS))
        client = self.twins.client(form, rng.choice(USERS), rng.random() < 0.7, was)
        offer = Message(kinds.REGISTER, "many", b'{"policy":"round_robin"}', kinds.JSON)
        offer = offer if rng.random() < 0.5 else Message(kinds.REGISTER, "add")
        client.send(offer, *(self.interest() for _ in range(4)))
        return client

    def step(self) -> None:
        """Apply one read or one change of state, and compare the nodes."""
        rng = self.rng
        place = rng.randrange(CLIENTS)
        client = self.clients[place]
        if client.is_closed:
            client.lose()
            self.clients[place] = self.arrive(client)
        elif rng.random() < 0.005 and self.unhooked:
            name = self.unhooked.pop(rng.randrange(len(self.unhooked)))
            self.twins.both(lambda side: side.core.hooks.add(Marker(name)))
        elif rng.random() < 0.15:
            self.change(client)
        else:
            messages = [message for _ in range(rng.randint(1, 3)) for message in self.streak(client)]
            frames = [self.written(client, message) for message in messages]
            client.write(*frames, step=rng.choice((0, 0, 0, 0, 97, 700)))

    def written(self, client: Client, message: Message) -> bytes:
        """Encode ``message`` as a frame, and occasionally corrupt it."""
        rng = self.rng
        if client.form == "json":
            is_request = message.kind in (kinds.PUBLISH, kinds.PUSH, kinds.PULL, kinds.REPLY)
            return client.written(msgspec.structs.replace(message, codec=kinds.RAW) if is_request else message)
        if rng.random() >= MUTATED:
            return client.written(message)
        outside = rng.random() < 0.05
        data = bytearray(client.written(message) if outside else client.encoded(message))
        head = 150 if client.form == "browser" else 12 + len(message.name) + 16 * bool(message.fields)
        at = rng.randrange(min(len(data), 8 if outside else head))
        data[at] = rng.choice((0, 1, 255, data[at] ^ 1 << rng.randrange(8), rng.randrange(256), *b' ",\\'))
        if rng.random() < 0.02:
            del data[rng.randrange(len(data)) :]
        return bytes(data) if outside else client.framed(bytes(data))

    def streak(self, client: Client) -> list[Message]:
        """Return a random run of messages with the same kind and name."""
        rng = self.rng
        what = rng.random()
        if what < 0.25:
            calls = [message for message in client.take() if message.kind == kinds.PULL and rng.random() < 0.9]
            return [
                self.varied(Message(kinds.REPLY, codec=kinds.JSON, seq=call.seq))
                for call in calls or [Message(0, seq=1)]
            ]
        if what < 0.32:
            received = max(0, client.received + rng.choices((0, -1, -5, 1), (20, 5, 5, 1))[0])
            return [Message(rng.choice((kinds.PING, kinds.PONG)), fields={kinds.RECEIVED: received})]
        if what < 0.37:
            return [self.interest()]
        return self.requests()

    def requests(self) -> list[Message]:
        """Return some calls, pushes or publications with the same name."""
        rng = self.rng
        what = rng.random()
        if what < 0.45:
            name = rng.choice(PROCEDURES) if what < 0.3 else "own." + rng.choice(HANDLERS)
            deadline_ms = rng.choice((None, None, 0, 120, 30_000, 2**60))
            first = Message(kinds.PULL, name, fields=None if deadline_ms is None else {kinds.DEADLINE_MS: deadline_ms})
        elif what < 0.68:
            first = Message(kinds.PUSH, rng.choice(("m", "n", "")), fields={kinds.USER: rng.choice((*USERS, "eve"))})
        else:
            first = Message(kinds.PUBLISH, rng.choice(CHANNELS))
        if self.seq % 8 == 7:
            first.flags = rng.choice((kinds.NO_COUNT, kinds.NO_ECHO, kinds.UNRELIABLE))
        if rng.random() < 0.15:
            first.fields = {**(first.fields or {}), kinds.METADATA: rng.choice(METADATA)}
        first.codec = rng.choice((kinds.RAW, kinds.TEXT, kinds.JSON, kinds.JSON))
        first.seq = int(first.kind == kinds.PULL or rng.random() < 0.4)
        return [self.varied(first) for _ in range(rng.choice((1, 1, 2, 3, 8, 8, 70 if rng.random() < 0.3 else 4)))]

    def varied(self, first: Message) -> Message:
        """Copy ``first`` with a random body, and occasionally with a flag or a field that ends a run."""
        rng = self.rng
        message = msgspec.structs.replace(first, body=b"1" * rng.choice(SIZES))
        if rng.random() < 0.03:
            message.codec = rng.randrange(3)
        if first.kind != kinds.REPLY and bool(first.seq) == (rng.random() < 0.98):
            self.seq += rng.random() < 0.98
            message.seq = self.seq
        elif first.kind != kinds.REPLY:
            message.seq = 0
        odd = rng.random() * 3
        if odd < 0.02:
            message.flags = rng.choice((kinds.MORE, kinds.NO_ECHO, kinds.LATEST, kinds.RETAINED))
        elif odd < 0.04:
            message.fields = {kinds.METADATA: rng.choice(METADATA), **(first.fields or {})}
        elif odd < 0.06:
            message.body = b"\xff"  # neither text nor JSON, so it cannot be encoded for some receivers
        elif odd < 0.062:
            message.body = b"1" * 66_000
        elif odd < 0.15:
            message.fields = {**(first.fields or {}), kinds.METADATA: rng.choice(METADATA)}
        elif odd < 0.25:
            message.body = rng.choice(BODIES)
        elif odd < 0.35 and first.kind == kinds.PUBLISH:
            message.fields = dict(STALENESS_FIELDS[self.seq % len(STALENESS_FIELDS)])
        return message

    def interest(self) -> Message:
        """Return a random request that changes routing, such as a subscription or a registration."""
        rng = self.rng
        kind, name, body = rng.choice(
            (
                (kinds.SUBSCRIBE, rng.choice(CHANNELS), {}),
                (kinds.SUBSCRIBE, rng.choice(CHANNELS), {}),
                (kinds.SUBSCRIBE, "room", {}),
                (kinds.SUBSCRIBE, rng.choice(("hall.*", "**")), {}),
                (kinds.SUBSCRIBE, "hall.a", {"skip_own": True}),
                (kinds.UNSUBSCRIBE, rng.choice(CHANNELS), {}),
                (kinds.REGISTER, "add", {"concurrency": rng.choice((0, 0, 3))}),
                (kinds.REGISTER, "far.*", {}),
                (kinds.REGISTER, "many", {"policy": "round_robin"}),
                (kinds.UNREGISTER, rng.choice(PROCEDURES), {}),
                (kinds.BIND, "", {"user": rng.choice(USERS)}),
                (kinds.CANCEL, "", {}),
            )
        )
        return Message(kind, name, msgspec.json.encode(body), kinds.JSON, 0, self.seq)

    def change(self, client: Client) -> None:
        """Apply a random event other than a frame, such as a reload, a lost connection or the passing of time."""
        rng = self.rng
        config = msgspec.structs.replace(configuration(rng), channels=self.twins.config.channels[rng.randrange(2) :])

        def handlers_go_on(side: Side) -> None:
            waiting = side.waiting
            side.waiting = []
            for deferred in waiting:
                if not deferred.called:
                    deferred.callback(None)

        changes = (
            handlers_go_on,
            *[Side.store] * 3,
            lambda side: side.core.pass_time(0.15),
            lambda side: side.core.hub.reconfigure(config),
            lambda side: side.transports[client.number].lose(),
        )
        if rng.random() < 0.3:
            client.pause(rng.random() < 0.33)
        else:
            self.twins.both(rng.choice(changes))


class ClusterWalk(Walk):
    """A walk on one of three nodes. The other nodes' clients take part, and links fail and carry corrupted records."""

    nodes = 3

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.guests = [Guest(self.twins, node, user) for node, user in ((2, "eve"), (2, "bob"), (3, "eve"))]

    def step(self) -> None:
        choice = self.rng.random()
        if choice < 0.5:
            super().step()
        elif choice < 0.94:
            self.guest_sends()
        elif choice < 0.97:
            self.corrupted_record()
        else:
            node = self.rng.choice((2, 3))
            self.twins.both(lambda side: side.cluster.partition(node))
            self.twins.both(lambda side: side.cluster.join(node))

    def guest_sends(self) -> None:
        """Have a client of another node answer its calls, and send other frames."""
        guest = self.rng.choice(self.guests)
        calls = [message for message in guest.take() if message.kind == kinds.PULL]
        replies = [self.varied(Message(kinds.REPLY, seq=call.seq)) for call in calls]
        guest.send(*replies, *([self.interest()] if self.rng.random() < 0.3 else self.requests()))

    def corrupted_record(self) -> None:
        """Deliver a record with one changed byte, between two valid ones."""
        rng = self.rng
        op, kind, name, target = rng.choice(
            (
                (codec.EVENT, kinds.EVENT, "room", None),
                (codec.REPLY, kinds.REPLY, "", None),
                (codec.TARGETED, kinds.PUSH, "m", Target(internode.USER, "ann")),
                (codec.PULL, kinds.PULL, "add", Target(internode.PROCEDURE, "add", deadline_ms=100)),
            )
        )
        fields = rng.choice((None, {kinds.METADATA: {"a": "b"}}))
        message = Message(kind, name, b"1", fields=fields, sender=sender_of("default", "eve", "s2-1", ""))
        packed = b"" if target is None else codec.encode(target)
        numbers = rng.sample(range(1 << 20, 1 << 30), 3)
        records = [codec.message_record(b"default", message, packed, number, op) for number in numbers]
        at = rng.choice([index for index in range(len(records[1])) if index != 4])  # byte 4 is the op
        records[1] = records[1][:at] + bytes((records[1][at] ^ rng.randrange(1, 256),)) + records[1][at + 1 :]

        def receive(side: Side) -> None:
            try:
                side.cluster.messages[1].peers.received(2, codec.join_records(records))
            except RemoteProtocolError as error:
                side.observed.append(str(error))

        self.twins.both(receive)


def decode_singly(decoder: FrameDecoder, frames: list[bytes]) -> list[Message | str]:
    """Return the message or the error for each frame."""
    results: list[Message | str] = []
    for frame in frames:
        try:
            results.append(decoder.decode(frame))
        except RemoteProtocolError as error:
            results.append(str(error))
    return results


def decode_in_runs(decoder: FrameDecoder, frames: list[bytes]) -> list[Message | str]:
    """Like ``decode_singly``, but read as many frames at a time as the decoder will."""
    results: list[Message | str] = []
    while len(results) < len(frames):
        try:
            results += decoder.read_run(frames, len(results)).messages()
        except RemoteProtocolError as error:
            results.append(str(error))
    return results


def compare_decoders(seed: int, reads: int = 1000) -> None:
    """Decode runs of which many frames are mutated. A connection would end at the first that is malformed."""
    walk = Walk(seed)
    rng = walk.rng
    for _ in range(reads):
        decoder = rng.choice((BinaryMessages, JsonMessages))(frame_bytes_max=2000)
        frames = [decoder.encode(message) for message in walk.requests()[:8]]
        if rng.random() < 0.3:  # An unusual header must be repeated to begin a run.
            frames[:1] = [_mutated(frames[0], rng)] * 2
        frames = [_mutated(frame, rng) if rng.random() < 0.4 else frame for frame in frames]
        assert decode_singly(decoder, frames) == decode_in_runs(decoder, frames), f"the results differ for {frames}"


def _mutated(frame: bytes, rng: random.Random) -> bytes:
    """Change, insert or remove some bytes in or near the header or the end of ``frame``, or truncate it."""
    distance = rng.randrange(min(len(frame), 100) + 1)
    at = distance if rng.random() < 0.7 else len(frame) - min(distance, rng.randrange(4))
    if rng.random() < 0.03:
        return frame[:at]
    inserted = rng.choice((rng.randbytes(1), rng.choice(FRAGMENTS)))
    return frame[:at] + inserted + frame[at + rng.randrange(2) :]


def agree(walk: Walk) -> None:
    """Run one walk."""
    for _ in range(200):
        walk.step()


PARTS: dict[str, Callable[[int], None]] = {
    "node": lambda seed: agree(Walk(seed)),
    "cluster": lambda seed: agree(ClusterWalk(seed)),
    "mqtt": runs_fuzz_mqtt.agree,
    "decoders": compare_decoders,
}
"""Each function runs one walk with the given seed."""


def main() -> None:
    """Run a campaign."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--walks", type=int, default=200, help="run so many seeds")
    length.add_argument("--seconds", type=float, help="start new seeds for so long")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--part", choices=PARTS, help="run only this part")
    options = parser.parse_args()

    failures: list[LogEvent] = []

    def record_failure(event: LogEvent) -> None:
        if event["log_level"] == LogLevel.critical:
            failures.append(event)

    globalLogBeginner.beginLoggingTo([record_failure], redirectStandardIO=False)
    started_s = time.monotonic()
    for count in itertools.count(1):
        seed = options.seed + count - 1
        for part in [options.part] if options.part else PARTS:
            try:
                PARTS[part](seed)
                assert not failures, formatEvent(failures[0]) + failures[0]["log_failure"].getTraceback()
            except Exception:
                print(f"FAILED with --part {part} --seed {seed} --walks 1", flush=True)
                raise
        if count >= options.walks if options.seconds is None else time.monotonic() - started_s >= options.seconds:
            break
    print(f"passed: {count} seeds, {describe_build()}, {time.process_time():.0f} s of processor time")


if __name__ == "__main__":
    main()
