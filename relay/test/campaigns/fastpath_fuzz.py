"""Fuzzes the C fast path by sending valid and mutated frames to ``Twins`` while the nodes' state keeps changing.

python -m relay.test.campaigns.fastpath_fuzz [--walks 200] [--seed 0] [--part NAME]
    both nodes must agree after every read; the parts are one node, a cluster and MQTT
python -m relay.test.campaigns.fastpath_fuzz --mutated 10000000
    one node, for use with AddressSanitizer (``bin/sanitized``)
"""

from __future__ import annotations

import argparse
import bisect
import itertools
import random
import time
from collections.abc import Callable

import msgspec
from twisted.logger import LogEvent, LogLevel, formatEvent, globalLogBeginner

from relay.config import Config, Limits, Slow, Timing
from relay.config.auth import Permit
from relay.core.fastpath import extension
from relay.core.hub import Hub
from relay.core.observers import MessageObserver
from relay.core.sessions.session import Session
from relay.errors import RemoteProtocolError
from relay.internode import codec
from relay.test.campaigns import fastpath_fuzz_mqtt
from relay.test.support.models.fastpath_links import Linked
from relay.test.support.models.fastpath_twins import ANYTHING, FORMS, Client, Side, Twins
from relay.wire import internode, kinds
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


class Marker:
    """A plugin that changes the bodies of the messages with one name, so that a skipped hook shows in the output."""

    def __init__(self, name: str) -> None:
        self.name = f"marker-{name}"
        self.message_names = [name]

    def before_message(self, session: Session, message: Message) -> Message:
        return msgspec.structs.replace(message, body=b"7")


class Sampler(MessageObserver):
    """Records the body of every fifth publication, push or call."""

    def __init__(self, hub: Hub) -> None:
        self.hub = hub
        self.sampled: list[bytes] = []
        hub.sample_gap = 5
        hub.observers.add(self)

    def selects(self, kind: int, name: str) -> bool:
        return False

    def accepted(self, session: Session, message: Message) -> None:
        gap = self.hub.sample_gap
        if gap is not None and message.kind in (kinds.PUBLISH, kinds.PUSH, kinds.PULL):
            if gap == 1:
                self.sampled.append(message.body)
            self.hub.sample_gap = gap - 1 or 5


class Walk:
    """A random sequence of reads and changes, applied to both nodes."""

    def __init__(self, seed: int, alone: bool = False) -> None:
        rng = self.rng = random.Random(seed)
        self.twins = Twins(configuration(rng), alone)
        self.seq = 0
        self.unhooked = ["room", "kept", "safe", "add", "far.*", "m"]
        self.prepare()
        self.clients = [self.arrive() for _ in range(CLIENTS)]

    def prepare(self) -> None:
        """Set up the nodes before the first client connects."""
        if self.rng.random() < 0.3:
            self.twins.both(lambda side: Sampler(side.core.hub))

    def arrive(self, was: Client | None = None) -> Client:
        """Connect a client with random subscriptions and registrations."""
        rng = self.rng
        permit = NARROW if rng.random() < 0.15 else ANYTHING
        self.twins.both(lambda side: setattr(side.core, "permit", permit))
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
        transport = self.twins.sides[0].transports[client.number]
        if transport.ended or transport.gone:
            self.twins.both(lambda side: side.transports[client.number].lose())
            self.clients[place] = self.arrive(client)
        elif rng.random() < 0.005 and self.unhooked:
            name = self.unhooked.pop(rng.randrange(len(self.unhooked)))
            self.twins.both(lambda side: side.core.hooks.add(Marker(name)))
        elif rng.random() < 0.15:
            self.change(client)
        else:
            messages = [message for _ in range(rng.randint(1, 3)) for message in self.streak(client)]
            client.feed(
                b"".join(self.written(client, message) for message in messages), rng.choice((0, 0, 0, 0, 97, 700))
            )
        self.twins.agree()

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
        # Keep text frames complete: Python rejects invalid UTF-8 as it arrives, and the fast path waits for the rest.
        keep_length = outside and client.form == "browser"
        if keep_length and at < 4:
            at = 0
        data[at] = rng.choice((0, 1, 255, data[at] ^ 1 << rng.randrange(8), rng.randrange(256), *b' ",\\'))
        if rng.random() < 0.02 and not keep_length:
            del data[rng.randrange(len(data)) :]
        return bytes(data) if outside else client.framed(bytes(data))

    def streak(self, client: Client) -> list[Message]:
        """Return a random run of messages with the same kind and name."""
        rng = self.rng
        what = rng.random()
        if what < 0.25:
            calls = [message for message in client.take() if message.kind == kinds.PULL and rng.random() < 0.9]
            return [self.varied(Message(kinds.REPLY, seq=call.seq)) for call in calls or [Message(0, seq=1)]]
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
            first.flags = kinds.NO_COUNT
        return [self.varied(first) for _ in range(rng.choice((1, 1, 2, 3, 8, 8, 70 if rng.random() < 0.3 else 4)))]

    def varied(self, first: Message) -> Message:
        """Copy ``first`` with a random body, and occasionally with a feature that the fast path does not handle."""
        rng = self.rng
        message = msgspec.structs.replace(first, body=b"1" * rng.choice(SIZES), codec=rng.randrange(3))
        if first.kind == kinds.PULL or (first.kind != kinds.REPLY and rng.random() < 0.3):
            self.seq += rng.random() < 0.98
            message.seq = self.seq
        odd = rng.random()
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

        def producer(side: Side, paused: bool) -> None:
            outbox = side.transports[client.number].producer
            if outbox is not None:
                outbox.pauseProducing() if paused else outbox.resumeProducing()

        self.twins.both(
            rng.choice(
                (
                    handlers_go_on,
                    lambda side: side.core.store(),
                    lambda side: side.core.store(),
                    lambda side: side.core.store(),
                    lambda side: side.core.pass_time(0.15),
                    lambda side: side.core.hub.reconfigure(config),
                    lambda side: side.transports[client.number].lose(),
                    lambda side: producer(side, True),
                    lambda side: producer(side, False),
                    lambda side: producer(side, False),
                )
            )
        )


class ClusterWalk(Walk):
    """A walk on one of three nodes. The other nodes' clients take part, and links fail and carry corrupted records."""

    def prepare(self) -> None:
        super().prepare()
        self.nodes = {side: Linked(side, side is self.twins.sides[0]) for side in self.twins.sides}
        self.guests = {
            side: [harness.eve, harness.cluster.connect(2, "bob"), harness.cluster.connect(3, "eve")]
            for side, harness in self.nodes.items()
        }
        self.asked: list[list[int]] = [[], [], []]
        """The seq of each call that a guest has not answered yet."""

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
            for harness in self.nodes.values():
                harness.cluster.partition(node)
            self.twins.both(lambda side: self.nodes[side].cluster.join(node))
        self.twins.agree()
        received = [[guest.receive() for guest in guests] for guests in self.guests.values()]
        assert received[0] == received[-1], "the other nodes' clients received different messages"
        for call_seqs, messages in zip(self.asked, received[0], strict=True):
            call_seqs += [message.seq for message in messages if message.kind == kinds.PULL]
        states = [harness.state() for harness in self.nodes.values()]
        assert states[0] == states[-1], f"the links differ: {states[0]!r:.2000} and {states[-1]!r:.2000}"

    def guest_sends(self) -> None:
        """Have a client of another node send frames."""
        rng = self.rng
        number = rng.randrange(len(self.asked))
        messages = [self.varied(Message(kinds.REPLY, seq=seq)) for seq in self.asked[number]]
        self.asked[number].clear()
        messages += [self.interest()] if rng.random() < 0.3 else self.requests()
        for side, guests in self.guests.items():
            with side.running():
                for message in messages:
                    fields = None if message.fields is None else dict(message.fields)
                    guests[number].connection.receive(msgspec.structs.replace(message, fields=fields))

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
        failures = []
        for side, linked in self.nodes.items():
            with side.running():
                try:
                    linked.exchange.peers.received(2, codec.join_records(records))
                except RemoteProtocolError as error:
                    failures.append(str(error))
        assert failures in ([], failures[:1] * len(self.nodes)), f"only one node rejected a record: {failures}"


def mutate(seed: int, reads: int = 10_000) -> int:
    """Feed mutated and truncated frames directly to a busy node's fast path, and return how many it examined.

    Frames that the fast path leaves to the Python decoder are skipped, because they would end the connection.
    """
    walk = Walk(seed, alone=True)
    for _ in range(20):
        walk.step()
    rng = walk.rng
    side = walk.twins.sides[0]
    seen = 0
    clients = [client for client in walk.clients if client.form != "json"]
    good = [
        message
        for client in clients
        for _ in range(20)
        for message in walk.streak(client)[:3]
        if len(message.body) < 400
    ]
    for number in range(reads if clients else 0):
        client = clients[number % len(clients)]
        connection = side.transports[client.number].protocol.connection
        if connection is None or connection.session is None:
            for transport in side.transports:
                transport.clear()
            side.transports[client.number].lose()
            anew = clients[number % len(clients)] = walk.twins.client(client.form, rng.choice(USERS))
            anew.feed(anew.written(*(walk.interest() for _ in range(6))))
            continue
        answers = [Message(kinds.REPLY, seq=seq) for seq in itertools.islice(connection.session.incoming_calls, 4)]
        frames = [_changed(client, frame, rng) for frame in (*answers, *rng.choices(good, k=rng.choice((1, 2, 12))))]
        while frames and not connection.peer.ended:
            at = extension.run(side.core.gate.fast_path, connection, b"".join(frames), 100_000, client.masks)
            taken = 1 + bisect.bisect_right(list(itertools.accumulate(map(len, frames))), at)
            seen += min(taken, len(frames))
            del frames[:taken]
        if number % 50 == 0:
            side.core.store()
            side.core.pass_time(0.05)
            for session in side.core.hub.sessions.values():
                session.acknowledge(session.sent)
    return seen


def _changed(client: Client, message: Message, rng: random.Random) -> bytes:
    """Encode ``message`` with one byte changed in or near its header or the transport's. It may be truncated too."""
    frame = bytearray(client.written(message))
    chance = rng.getrandbits(32)
    frame[(chance >> 8) % min(len(frame), 150 if client.form == "browser" else 40)] ^= chance & 0xFF or 1
    return bytes(frame[: (chance >> 16) % len(frame) + 1] if chance >> 26 == 0 else frame)


def agree(walk: Walk) -> None:
    """Run one walk."""
    for _ in range(200):
        walk.step()


PARTS: dict[str, Callable[[int], None]] = {
    "node": lambda seed: agree(Walk(seed)),
    "cluster": lambda seed: agree(ClusterWalk(seed)),
    "mqtt": fastpath_fuzz_mqtt.agree,
}
"""Each function runs one walk with the given seed."""


def main() -> None:
    """Run a campaign."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walks", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--part", choices=PARTS, help="run only this part")
    parser.add_argument("--mutated", type=int, default=0, help="so many frames with changed bytes, to one node")
    options = parser.parse_args()
    if extension.prepare is None:
        raise SystemExit("there is no compiled code: relay was installed without a C compiler, or RELAY_PURE is set")
    failures: list[LogEvent] = []
    observer = lambda event: failures.append(event) if event["log_level"] == LogLevel.critical else None  # noqa: E731
    globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)  # type: ignore[list-item]  # any callable
    frames = 0
    seed = options.seed
    while frames < options.mutated if options.mutated else seed < options.seed + options.walks:
        try:
            if options.mutated:
                frames += mutate(seed)
            else:
                for part in [options.part] if options.part else PARTS:
                    PARTS[part](seed)
            assert not failures, formatEvent(failures[0]) + failures[0]["log_failure"].getTraceback()
        except AssertionError as error:
            raise SystemExit(f"FAILED with --seed {seed}: {error}") from error
        seed += 1
    counted = f"{frames} frames with " if options.mutated else ""
    print(f"passed: {counted}{seed - options.seed} seeds, {time.process_time():.0f} s of processor time")


if __name__ == "__main__":
    main()
