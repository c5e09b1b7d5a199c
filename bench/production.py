"""The rows of the production comparison: their workloads, what each is compared with, and their targets.

``bench/README.md`` describes the method.
"""

from __future__ import annotations

import contextlib
import math
import statistics
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import attrs
import footprint
import rounds
import sites
from deployments import API_KEY, HISTORY_MESSAGES, STARTERS, WEB_HISTORY_MESSAGES, Deployment, Pool, describe_leaders
from figures import Figure, Target
from rounds import Generator, Round

from relay.bench.load import LoadFailed
from relay.bench.server import cpu_s

STARTERS.update(sites.STARTERS)

WARMUP_S = 0.05
INTEREST_S = 0.5
"""The time allowed for subscriptions to reach other nodes or workers."""
PLACEMENT_ATTEMPTS = 20
CLUSTER_STARTS = 5
"""A cluster's first elections decide where its leaders stay, which changes the cost of storing by up to a third."""
IDLE_SESSIONS = 10_000
"""The number of further sessions that a deployment with tokens holds while it is measured."""
PYTHON_CLIENTS = (sys.executable, str(Path(__file__).parent / "peers" / "python_clients.py"))
JOB_CLIENTS = ("node", str(Path(__file__).parent / "peers" / "job_clients.mjs"))

Options = Mapping[str, object]

# Options for bench/load. ``users`` is the number of tokens that the workload needs.
COMMON = {"json": True, "channel": "room", "procedure": "service.echo"}
STREAM = {"workload": "bursts", "connections": 1, "window": 64, "users": 2}
FAN_OUT = {"workload": "bursts", "connections": 1000, "window": 20, "users": 1001}
PAIRS = {"workload": "push", "connections": 200, "window": 50, "users": 400}
ROOMS = {"workload": "rooms", "connections": 500, "members": 10, "window": 20, "users": 500}
CALLS = {"workload": "rpc", "connections": 1, "window": 64, "users": 2}
DURABLE = {
    "workload": "store",
    "connections": 100,
    "window": 1000,
    "payload": 200,
    "channel": "durable",
    "channels": 10,
    "users": 100,
}
MQTT_PAIRS = {"workload": "push", "dialect": "mqtt", "connections": 50, "window": 50, "users": 100}
HANDSHAKES = {"workload": "join", "connections": 10_000, "members": 10, "window": 16, "users": 10_000}
CHANNELS = {"workload": "rooms", "connections": 200, "members": 1, "window": 50, "users": 200}
SCATTER = {"workload": "scatter", "window": 200, "users": 1}
EVENTS = {"workload": "events", "connections": 500, "window": 20, "users": 501}
WEB = {"workload": "post", "connections": 200, "members": 1, "window": 16, "users": 200, "api-key": API_KEY}
NOTIFY = {"workload": "notify", "connections": 200, "members": 1, "window": 16, "users": 400}
HANDLER_CALLS = {"workload": "echo", "connections": 16, "window": 1, "users": 16}
HANDLER_BROADCASTS = {"workload": "bursts", "connections": 500, "window": 1, "publish-by": "shop.share", "users": 501}
LOBBY = {"workload": "chat", "connections": 1, "window": 16, "users": sites.USERS}
SAY = LOBBY | {"window": 1, "topic": "chat", "publish-by": "chat.say"}
SINGLE_CALLS = CALLS | {"window": 1}
SINGLE_JOBS = {"workload": "jobs", "users": 1}
TICK_RATE = 20
GAME = {"workload": "game", "members": 8, "rate": TICK_RATE, "users": 0}
GAME_WARMUP_S = 5
"""Long enough for Node.js to optimize Colyseus's code."""
DOWNLOAD = {"workload": "tunnel", "connections": 1, "payload": 16 * 2**20, "users": 0}
SMALL_REQUESTS = DOWNLOAD | {"connections": 4, "payload": 128}
"""frp keeps five idle connections to an HTTP service. With more visitors it would also pay for opening new ones."""
PEAK = {"window": 128}
JOBS = {"window": 100, "users": 2}
WARMUP_JOBS = 10_000
"""Enough jobs for Node.js to optimize the clients' code."""
ACK = {"ack": True}
MEDIUM = {"payload": 1024}
LARGE = {"payload": 16_384, "window": 16}


@attrs.frozen
class Settings:
    """The command-line options that affect measurements."""

    rounds: int
    seconds: float
    baseline: str
    sessions: int
    idle_sessions: int
    starts: int = CLUSTER_STARTS


@attrs.frozen
class Side:
    """One side of a comparison.

    Attributes:
        deployment: A name in ``deployments.STARTERS``.
        options: Options for the generator, in addition to the row's.
        label: Replaces the deployment's name in the results.
        workers: If not 0, the clients reconnect until they are spread over exactly this many of the node's workers.
        transport: Replaces the row's transport.
    """

    deployment: str
    options: Options = attrs.field(factory=dict)
    label: str = ""
    workers: int = 0
    transport: str = ""


@attrs.frozen
class Comparison:
    """A row that runs one workload on two sides, in interleaved rounds.

    The result is relay's work per CPU second as a multiple of the baseline's. If the target is an upper bound, it is
    the reciprocal: relay's cost as a multiple of the baseline's.

    Attributes:
        longer: Multiplies the length of a round and of its warm-up, for workloads with a long latency.
        client: A program to run instead of ``bench/load``. Its own CPU time is measured instead of the server's.
        is_end_to_end: Whether to measure the CPU time of the client and the servers together.
        warmup_count: Rounds are discarded until they have counted this much.
        has_idle_sessions: Whether the deployments also hold the idle sessions.
        compares_deployments: Whether the row belongs in the manual's table of deployments.
        depends_on_leaders: Whether relay's side is a cluster that stores the messages. The rounds are then divided
            among several starts.
        others: Further sides, which run other builds of relay. Each adds two figures: the gain over it, and its own
            ratio to the baseline.
    """

    name: str
    title: str
    options: Options
    target: Target | None
    relay: Side = Side("relay")
    baseline: Side = Side("nats")
    transport: str = "wss"
    longer: int = 1
    client: Sequence[str] = ()
    is_end_to_end: bool = False
    warmup_count: int = 1
    has_idle_sessions: bool = True
    compares_deployments: bool = False
    depends_on_leaders: bool = False
    others: tuple[Side, ...] = ()

    @property
    def sides(self) -> tuple[Side, ...]:
        """relay, the baseline, and the other builds."""
        return self.relay, self.baseline, *self.others

    @property
    def deployments(self) -> tuple[str, ...]:
        """The names of the deployments that this row uses."""
        return tuple(side.deployment for side in self.sides)

    def measure(self, pool: Pool, settings: Settings) -> list[Figure]:
        """Run all rounds. Raises ``LoadFailed``."""
        results: list[list[Round]] = [[] for _ in self.sides]
        if self.depends_on_leaders:
            self._run_starts(pool, settings, results)
        else:
            self._run_rounds(pool, settings, results)
        for side, found in zip(self.sides, results, strict=True):
            if {**self.options, **side.options}.get("ack") and not all(each.acknowledged for each in found):
                raise LoadFailed(f"{side.deployment} did not acknowledge the publications")

        ours, theirs, *others = results
        baseline = self.baseline.label or pool.get(self.baseline.deployment).name
        figures = [self.figure(ours, theirs, baseline)]
        untargeted = attrs.evolve(self, target=None)
        for side, found in zip(self.others, others, strict=True):
            gain = untargeted.figure(ours, found, side.label)
            figures.append(attrs.evolve(gain, name=f"  gain over {side.label}", kind="gain"))
            ratio = untargeted.figure(found, theirs, baseline)
            figures.append(attrs.evolve(ratio, name=f"  {side.label}", kind="gain"))
        return figures

    def _run_starts(self, pool: Pool, settings: Settings, results: list[list[Round]]) -> None:
        """Divide the rounds among several starts of relay's clusters, and print where the leaders were in each."""
        each_start = attrs.evolve(settings, rounds=math.ceil(settings.rounds / settings.starts))
        clusters = [name for name in self.deployments if pool.get(name).name == "relay"]
        for start in range(1, settings.starts + 1):
            self._run_rounds(pool, each_start, results)
            for name, found in zip(self.deployments, results, strict=True):
                if name in clusters:
                    cost = _median_us([self._cost_us(each) for each in found[-each_start.rounds :]])
                    print(f"  start {start} of {name}: leaders {describe_leaders(pool.get(name))}, {cost}", flush=True)
            pool.stop(keep=[name for name in self.deployments if name not in clusters])

    def _run_rounds(self, pool: Pool, settings: Settings, results: list[list[Round]]) -> None:
        """Let the sides take turns, and append each side's rounds to its list in ``results``."""
        for name in self.deployments:
            pool.get(name)  # This may build the server, which takes longer than an idle connection stays open.
        for name in self.deployments:
            pool.keep_beside(name, self._idle_sessions(pool.get(name), settings.idle_sessions))
        with contextlib.ExitStack() as stack:
            generators = [
                stack.enter_context(self._connected(pool, side, settings, number))
                for number, side in enumerate(self.sides)
            ]
            turns = deque(zip(generators, results, strict=True))
            turns.rotate(len(results[0]))  # Continue the rotation of the earlier starts.
            for _ in range(settings.rounds):
                for generator, found in turns:
                    found.append(generator.run_round())
                turns.rotate()

    def figure(self, ours: Sequence[Round], theirs: Sequence[Round], baseline: str) -> Figure:
        """Compute the ratio within each pair of rounds."""
        cost, base = ([self._cost_us(each) for each in found] for found in (ours, theirs))
        as_cost = self.target is not None and self.target.at_most
        ratios = [one / other if as_cost else other / one for one, other in zip(cost, base, strict=True)]
        return Figure(
            self.name,
            self.title,
            ratios,
            self.target,
            _median_us(cost),
            baseline,
            _median_us(base),
            kind="cost" if as_cost else "deployment" if self.compares_deployments else "ratio",
            load=describe_load(self.options),
            details={"relay": ours, "baseline": theirs},
        )

    def _cost_us(self, result: Round) -> float:
        if self.is_end_to_end:
            return (result.generator_cpu_s + result.server_cpu_s) / result.count * 1e6
        return (result.generator_cpu_s if self.client else result.server_cpu_s) / result.count * 1e6

    def _idle_sessions(self, deployment: Deployment, count: int) -> AbstractContextManager[object]:
        """Return a context in which ``count`` users are connected, each with a subscription to a quiet room."""
        if (
            deployment.issue is None
            or deployment.dialects.get("tcp") == "mqtt"
            or not count
            or not self.has_idle_sessions
        ):
            return contextlib.nullcontext()
        channel = f"{(COMMON | self.options)['channel']}.idle".replace("durable", "room")
        options = {"workload": "sessions", "connections": count, "users": count, "user": "idle", "members": 10}
        transport = "tcp" if "tcp" in deployment.dialects else "wss"
        return rounds.connected(deployment, transport, options | {"channel": channel})

    @contextlib.contextmanager
    def _connected(self, pool: Pool, side: Side, settings: Settings, number: int) -> Iterator[Generator]:
        """Connect a generator for one side, and warm it up with rounds that are discarded."""
        deployment = pool.get(side.deployment)
        timing = {"seconds": settings.seconds * self.longer, "warmup": WARMUP_S * self.longer}
        options = {**COMMON, **timing, **self.options, **side.options}
        for name in ("channel", "procedure"):
            options[name] = f"{options[name]}.{number}"  # both sides may use the same server
        for _ in range(PLACEMENT_ATTEMPTS):
            with rounds.connected(deployment, side.transport or self.transport, options, self.client) as generator:
                if len(deployment.servers) > 1 or side.workers:
                    time.sleep(INTEREST_S)
                before = _worker_cpu_s(deployment)
                count = 0
                while count < self.warmup_count:
                    count += generator.run_round().count
                used = [now - then for now, then in zip(_worker_cpu_s(deployment), before, strict=True)]
                if side.workers in (0, sum(each > sum(used) / 10 for each in used)):
                    yield generator
                    return
        raise LoadFailed(f"the kernel never placed the clients on {side.workers} of the workers")


@attrs.frozen
class GameComparison(Comparison):
    """A comparison of game rooms. Its cost is that of one room's tick, and it also reports the bytes and the pace."""

    def figure(self, ours: Sequence[Round], theirs: Sequence[Round], baseline: str) -> Figure:
        """Compute the ratios, and add the further columns for both sides."""
        our_columns, their_columns = self._columns(ours), self._columns(theirs)
        columns = {name: f"{value}; {their_columns[name]}" for name, value in our_columns.items()}
        return attrs.evolve(super().figure(ours, theirs, baseline), columns=columns)

    def _columns(self, results: Sequence[Round]) -> dict[str, str]:
        tick_us = statistics.median(map(self._cost_us, results))
        update_bytes = statistics.median(each.update_bytes for each in results)
        ticks_per_s = statistics.median(each.count / each.seconds for each in results)
        return {
            "Bytes": f"{update_bytes:,.0f}",
            "Hz": f"{ticks_per_s / int(str(self.options['rooms'])):.0f}",
            "Rooms per core": f"{1e6 // (tick_us * TICK_RATE):.0f}",
        }


@attrs.frozen
class PersistentComparison(Comparison):
    """A comparison whose clients have persistent sessions."""

    def measure(self, pool: Pool, settings: Settings) -> list[Figure]:
        """Run all rounds, and then stop the servers, so that the sessions cannot slow down a later row."""
        figures = super().measure(pool, settings)
        pool.stop()
        return figures


def describe_load(options: Options) -> str:
    """Say how many messages are in flight and over how many channels, which decides how much a server can batch."""
    window, connections, members = (int(str(options.get(name, 1))) for name in ("window", "connections", "members"))
    in_flight = f"{window:,} in flight"
    match options.get("workload"):
        case "echo":
            return f"{in_flight} on each of {connections} connections"
        case "jobs":
            return "One synchronous producer, and up to 8 jobs running"
        case "game":
            return f"{options['rooms']} rooms"
        case "tunnel":
            return _count(connections, "visitor")
        case "bursts" if window == 1:
            return f"{in_flight} on 1 channel with {_count(connections, 'subscriber')}"
        case "bursts" | "events":
            return f"**Batches** of {window} to one channel with {_count(connections, 'subscriber')}"
        case "scatter":
            return f"**Batches** of {window} to channels without subscribers"
        case "store":
            return f"**Batched**: {in_flight} on {options['channels']} channels without subscribers"
        case "chat":
            return f"{_count(window, 'sender')} with 1 in flight, and {_count(connections, 'subscriber')}"
        case "rpc" if window > 1:
            return f"**Batched**: {in_flight} on one connection"
        case "push":
            return f"{in_flight} among {connections} pairs"
        case "rooms" | "post" | "notify":
            rooms = connections // members
            if options["workload"] != "rooms":
                in_flight = f"{min(window, rooms)} in flight"  # A back end waits for each room's delivery.
            return f"{in_flight} on {_count(rooms, 'channel')} with {_count(members, 'subscriber')}"
        case _:
            return in_flight


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _median_us(costs: Sequence[float]) -> str:
    median = statistics.median(costs)
    return f"{median:,.0f} µs" if median >= 100 else f"{median:.3g} µs"


def _worker_cpu_s(deployment: Deployment) -> tuple[float, float]:
    """Return the CPU time of the first server's own process, and that of its children."""
    pid = deployment.servers[0].pid
    children = sum(cpu_s(int(child)) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return cpu_s(pid) - children, children


@attrs.frozen
class Procedure:
    """A row that has its own way of measuring."""

    name: str
    deployments: tuple[str, ...]
    measure: Callable[[Pool, Settings], list[Figure]]


@attrs.frozen
class SessionsRow:
    """The row that measures the memory of idle sessions. Its sides are like those of a ``Comparison``."""

    name: str
    relay: Side = Side("relay-gc")
    others: tuple[Side, ...] = ()
    deployments: tuple[str, ...] = ()

    def measure(self, pool: Pool, settings: Settings) -> list[Figure]:
        """Measure each side on a fresh server, because one that has been used has free memory to reuse."""
        pool.stop()
        memory, pause = footprint.sessions(pool.get(self.relay.deployment), pool.get("nats"), settings.sessions)
        figures = [memory]
        for side in self.others:
            pool.stop()
            kib = footprint.kib_per_session(pool.get(side.deployment), settings.sessions)
            name, measured = f"  multiple of {side.label}", f"{kib:.1f} KiB"
            ratios = [memory.median / kib]
            figures.append(
                Figure(name, memory.title, ratios, None, baseline=side.label, baseline_measured=measured, kind="gain")
            )
        return [*figures, pause]


Row = Comparison | Procedure | SessionsRow


def _resting(name: str, title: str, relay: str, peer: str) -> Row:
    def measure(pool: Pool, settings: Settings) -> list[Figure]:
        pool.stop()  # Servers from an earlier row still have sessions.
        return [footprint.resting(name, title, pool.get(relay), pool.get(peer), settings.rounds)]

    return Procedure(name, (), measure)


def _cost(name: str, title: str, workload: Options, side: Side, most: float = 2) -> Row:
    plain = Side("relay-plain", label="plain")
    return Comparison(name, title, workload, Target(most, at_most=True), side, plain, "tcp")


def _option_cost(name: str, title: str, workload: Options, option: Options, target: Target) -> Row:
    sides = Side("relay-rules", option), Side("relay-rules-baseline", label="plain")
    return Comparison(name, title, workload, target, *sides)


def _many_channels(name: str, count: int) -> Row:
    title = f"publishing over {count:,} channels instead of 5,000"
    return _option_cost(name, title, SCATTER | {"channels": 5000}, {"channels": count}, Target(2, 1.2, at_most=True))


def _http_publishing(rooms: int, members: int) -> Row:
    clients = rooms * members
    workload = WEB | {"connections": clients, "members": members, "users": clients}
    sides = Side("relay-hs256"), Side("centrifugo")
    return Comparison(f"http-{members}", f"HTTP publishing to {members}", workload, Target(1.0, 1.5), *sides)


def _python(name: str, title: str, workload: Options, target: Target) -> Row:
    sides = Side("relay-plain"), Side("nats-plain", label="nats-py")
    return Comparison(name, title, workload, target, *sides, "tcp", client=PYTHON_CLIENTS)


def _handler(
    name: str, title: str, workload: Options, peer: str, target: Target | None = None, relay: str = "relay-shop"
) -> Row:
    return Comparison(name, title, workload, target, Side(relay), Side(peer), "ws")


def _site(name: str, title: str, workload: Options, peer: str, target: Target | None = None) -> Row:
    sides = Side("relay-site"), Side(f"{peer}-site")
    return Comparison(f"{name}-{peer}", title, workload, target, *sides, "ws", has_idle_sessions=False)


def _single_jobs(peer: str, target: Target) -> Row:
    sides = Side("relay-worker"), Side(peer)
    return Comparison(f"jobs-{peer}", "Durable job", SINGLE_JOBS, target, *sides, "tcp", is_end_to_end=True)


def _game(entities: int, rooms: int, target: Target) -> Row:
    return GameComparison(
        f"game-{entities}",
        f"{entities} moving entities",
        GAME | {"rooms": rooms, "entities": entities, "moving": entities},
        target,
        Side("relay-game"),
        Side("colyseus"),
        "ws",
        longer=2,
        warmup_count=rooms * TICK_RATE * GAME_WARMUP_S,
    )


def _tunnels(kind: str) -> Iterator[Row]:
    sides = Side("relay-tunnels"), Side("frp")
    title = f"{kind.upper()} tunnel"
    yield Comparison(f"tunnel-{kind}", f"{title}, a small request", SMALL_REQUESTS, None, *sides, kind)
    yield Comparison(f"tunnel-{kind}-bulk", f"{title}, 1 MiB of a download", DOWNLOAD, Target(0.8, 1.1), *sides, kind)


def _persistent_mqtt(qos: int, target: Target | None) -> Row:
    title = f"MQTT QoS {qos}, persistent sessions, TCP"
    workload = MQTT_PAIRS | {"persistent": True, "ack": qos == 1}
    baseline = Side("mosquitto", label="unsynced Mosquitto")
    return PersistentComparison(
        f"mqtt-persistent-qos{qos}", title, workload, target, baseline=baseline, transport="tcp"
    )


def _redis_history(name: str, title: str, workload: Options) -> Row:
    sides = Side("relay-redis"), Side("centrifugo-redis")
    # Fill the histories first, so that each publication also evicts one.
    deliveries = int(str(workload["connections"])) * HISTORY_MESSAGES
    return Comparison(name, title, workload, Target(1.0, 1.5), *sides, longer=2, warmup_count=deliveries)


def _full_histories(name: str, title: str, workload: Options, target: Target | None, *sides: Side) -> Comparison:
    deliveries = int(str(workload["connections"])) * WEB_HISTORY_MESSAGES
    return Comparison(name, title, workload, target, *sides, longer=2, warmup_count=deliveries, has_idle_sessions=False)


def _durable_rooms(name: str, title: str, deployment: str) -> Row:
    sides = Side(deployment), Side("jetstream-rooms", label="synced JetStream")
    return attrs.evolve(_full_histories(name, title, NOTIFY, None, *sides), depends_on_leaders=True)


def _deployment(
    name: str, title: str, peer: Side, relay: str = "", workload: Options = WEB, target: Target | None = None
) -> Row:
    row = _full_histories(name, title, workload, target, Side(relay or f"relay-{name}"), peer)
    return attrs.evolve(row, compares_deployments=True, depends_on_leaders=name.startswith("web-cluster"))


def _redis_jobs(name: str, title: str, deployment: str) -> Row:
    sides = Side(deployment, transport="ws"), Side("bullmq", transport="tcp")
    return Comparison(
        name,
        title,
        JOBS,
        Target(1.0, 1.5),
        *sides,
        longer=2,
        client=JOB_CLIENTS,
        is_end_to_end=True,
        warmup_count=WARMUP_JOBS,
    )


_CENTRIFUGO = {"relay": Side("relay-hs256"), "baseline": Side("centrifugo")}
_CLUSTERS = Side("relay-cluster"), Side("nats-cluster")
_FOUR_ON_REDIS = Side("relay-redis-4"), Side("centrifugo-redis-4")
_UNCOUNTED_ON_REDIS = Side("relay-redis-4", {"no-count": True}), Side("centrifugo-redis-4")
_ONE_CENTRIFUGO = Side("centrifugo-web", label="Centrifugo in memory")
_TWO_CENTRIFUGOS = Side("centrifugo-web-2", label="two Centrifugo nodes on Redis")
_THREE_CENTRIFUGOS = Side("centrifugo-web-3", label="three Centrifugo nodes on Redis")
_DURABLE_CLUSTER = "Cluster of three, history synced to disk"
_MQTT = {"baseline": Side("mosquitto"), "transport": "tcp"}
_METADATA = Side("relay-plain", {"metadata": True})

GROUPS: dict[str, Sequence[Row]] = {
    "frameworks": (
        _handler("call-fastapi", "Call to a handler", HANDLER_CALLS, "fastapi", Target(1.6, 2.5)),
        _handler(
            "call-sdk-fastapi",
            "Call to a handler, with a deadline and resumption",
            HANDLER_CALLS,
            "fastapi",
            relay="relay-shop-sdk",
        ),
        _handler(
            "call-asyncio-fastapi",
            "Call to a handler with `@use_asyncio`",
            HANDLER_CALLS,
            "fastapi",
            Target(0.9, 1.3),
            "relay-shop-asyncio",
        ),
        _handler(
            "call-pydantic-fastapi",
            "Call to a handler with pydantic and `@use_asyncio`",
            HANDLER_CALLS,
            "fastapi",
            Target(0.75, 1.1),
            "relay-shop-pydantic",
        ),
        _handler("call-socketio", "Call to a handler", HANDLER_CALLS, "python-socketio"),
        _handler("broadcast-fastapi", "Broadcast from a handler", HANDLER_BROADCASTS, "fastapi", Target(1.45, 3)),
        _single_jobs("celery", Target(1.7, 2.7)),
        _single_jobs("dramatiq", Target(0.65, 1)),
    ),
    "site": (
        _site("lobby", "Publication to `lobby`", LOBBY, "crossbar"),
        _site("lobby", "Publication to `lobby`", LOBBY, "fastapi", Target(0.95, 1.3)),
        _site("say", "Call of `chat.say`", SAY, "crossbar"),
        _site("say", "Call of `chat.say`", SAY, "fastapi", Target(0.57, 0.8)),
        _site("say-50", "Call of `chat.say`", SAY | {"connections": 50}, "fastapi"),
        _site("call", "Call to another client", SINGLE_CALLS, "crossbar"),
    ),
    "games": (
        _game(entities=50, rooms=16, target=Target(0.55, 1)),
        _game(entities=500, rooms=4, target=Target(0.4, 0.8)),
    ),
    "tunnels": (*_tunnels("tcp"), *_tunnels("http")),
    "production": (
        Comparison("stream", "Stream", STREAM, Target(1.2, 2)),
        Comparison("pairs", "Pairs", PAIRS, Target(1.0, 1.3)),
        Comparison("rooms", "Rooms", ROOMS, Target(1.25, 1.5)),
        Comparison("calls", "Calls", CALLS, Target(1.2, 2)),
        Comparison("broadcast", "Broadcast", FAN_OUT, None),
    ),
    "acknowledged": (
        Comparison("stream-ack", "Stream, acknowledged", STREAM | ACK, Target(1.2, 2), **_CENTRIFUGO),
        Comparison("rooms-ack", "Rooms, acknowledged", ROOMS | ACK, Target(1.2, 2), **_CENTRIFUGO),
    ),
    "applications": (
        _many_channels("channels-50k", 50_000),
        _option_cost(
            "conflation", "a conflation key and a TTL", STREAM | ACK, {"conflate": True}, Target(2.5, 1.5, at_most=True)
        ),
        _option_cost(
            "sse-history",
            "history for server-sent events",
            EVENTS,
            {"channel": "room.history"},
            Target(1.5, 1, at_most=True),
        ),
        _http_publishing(rooms=16, members=1),
        _http_publishing(rooms=1, members=500),
        Comparison(
            "centrifuge-rooms",
            "Centrifuge rooms, history and presence",
            ROOMS | ACK | {"presence": True, "channel": "room:chat"},
            Target(1.0, 1.5),
            Side("relay-centrifuge"),
            Side("centrifugo-presence"),
            warmup_count=ROOMS["connections"] * HISTORY_MESSAGES,
        ),
    ),
    "bodies": (
        Comparison("calls-1k", "Calls, 1 KiB", CALLS | MEDIUM, Target(1.4, 2)),
        Comparison("stream-16k", "Stream, 16 KiB", STREAM | LARGE, Target(0.58, 0.68)),
        Comparison("calls-16k-tcp", "Calls, 16 KiB, TCP", CALLS | LARGE, Target(0.9, 1.2), transport="tcp"),
    ),
    "mqtt": (
        Comparison("mqtt-qos0", "MQTT QoS 0, TCP", MQTT_PAIRS, Target(1.0, 1.3), **_MQTT),
        Comparison("mqtt-qos1", "MQTT QoS 1, TCP", MQTT_PAIRS | ACK, Target(1.0, 1.3), **_MQTT),
        _persistent_mqtt(0, Target(0.35, 1)),
        _persistent_mqtt(1, None),
    ),
    "connections": (Comparison("handshake", "New sessions", HANDSHAKES, Target(0.95, 1.2)),),
    "stores": (
        Comparison(
            "durable-1",
            "Durable, one node, TCP",
            DURABLE,
            Target(0.8, 1.2),
            baseline=Side("jetstream", label="unsynced JetStream"),
            transport="tcp",
            longer=2,
        ),
        Comparison(
            "durable-3",
            "Durable, three nodes, TCP",
            DURABLE,
            Target(1.0, 2),
            Side("relay-cluster"),
            Side("jetstream-synced-cluster", label="synced JetStream"),
            "tcp",
            longer=3,
            depends_on_leaders=True,
        ),
        Comparison(
            "durable-3-unsynced",
            "Durable, three nodes, TCP",
            DURABLE,
            None,
            Side("relay-cluster"),
            Side("jetstream-cluster", label="unsynced JetStream"),
            "tcp",
            longer=2,
            depends_on_leaders=True,
        ),
        _durable_rooms("durable-3-16", "Durable, three nodes, with subscribers", "relay-durable-rooms"),
        _durable_rooms("durable-3-16-one-group", "The same with one Raft group", "relay-durable-one-group"),
    ),
    "deployments": (
        _deployment(
            "web-single", "One node, history in memory", _ONE_CENTRIFUGO, "relay-web", target=Target(0.95, 1.1)
        ),
        _deployment("web-workers", "One node with two workers, history in memory", _ONE_CENTRIFUGO),
        _deployment("web-durable", "One node, history synced to disk", _ONE_CENTRIFUGO),
        _deployment("web-mesh", "Mesh of two, a history in each node's memory", _TWO_CENTRIFUGOS),
        _deployment("web-redis", "Two nodes, history in Redis", _TWO_CENTRIFUGOS),
        _deployment("web-cluster", "Cluster of three, history in memory", _THREE_CENTRIFUGOS),
        _deployment("web-cluster-durable", _DURABLE_CLUSTER, _THREE_CENTRIFUGOS),
        _deployment("web-cluster-colocated", f"{_DURABLE_CLUSTER}, leaders on one node", _THREE_CENTRIFUGOS),
        _deployment("web-cluster-one-group", f"{_DURABLE_CLUSTER}, one Raft group", _THREE_CENTRIFUGOS),
        _deployment(
            "web-cluster-durable-peak", _DURABLE_CLUSTER, _THREE_CENTRIFUGOS, "relay-web-cluster-durable", WEB | PEAK
        ),
    ),
    "cluster": (
        Comparison("cluster-calls", "Calls between nodes", CALLS, Target(0.7, 1.2), *_CLUSTERS),
        Comparison(
            "cluster-calls-plain",
            "Calls between nodes, TCP, no tokens",
            CALLS,
            Target(0.9, 1.2),
            Side("relay-plain-cluster"),
            Side("nats-plain-cluster", label="nats-server with plain routes"),
            "tcp",
        ),
    ),
    "redis": (
        _redis_history("redis-rooms", "Rooms, history in Redis", ROOMS | ACK),
        _redis_history("redis-channels", "Channels, history in Redis", CHANNELS | ACK),
        Comparison("redis-4-logins", "New sessions, four nodes on Redis", HANDSHAKES, None, *_FOUR_ON_REDIS),
        Comparison("redis-4-rooms", "Rooms, four nodes on Redis", ROOMS | ACK, None, *_FOUR_ON_REDIS),
        Comparison(
            "redis-4-rooms-uncounted",
            "Rooms without counts, four nodes on Redis",
            ROOMS | ACK,
            Target(0.7, 0.8),
            *_UNCOUNTED_ON_REDIS,
        ),
        _redis_jobs("redis-jobs-2", "Jobs in Redis, two nodes", "relay-jobs-2"),
    ),
    "python": (
        _python("python-publish", "Python publish, TCP", STREAM, Target(0.7, 1)),
        _python("python-call", "Python calls, TCP", CALLS | {"window": 50}, Target(1.0, 1.3)),
    ),
    "costs": (
        _cost("metadata-stream", "metadata in streams", STREAM, _METADATA),
        _cost("history-stream", "in-memory history", STREAM, Side("relay-plain", {"channel": "memory"})),
        _cost("ack-stream", "acknowledgements", STREAM, Side("relay-plain", ACK)),
        _cost("sampling-stream", "sampled tracing of streams", STREAM, Side("relay-sampling")),
        _cost("trace-stream", "streams during an unrelated live trace", STREAM, Side("relay-live-trace")),
        # This should cost nothing; the margin is for the variation between two processes.
        _cost("hook-stream", "a hook on another channel", STREAM, Side("relay-hook"), most=1.2),
    ),
    "workers": (
        _cost("workers-same", "calls within one of two workers", CALLS, Side("relay-workers", workers=1)),
        _cost("workers-across", "calls between two workers", CALLS, Side("relay-workers", workers=2)),
    ),
    "footprint": (
        _resting("resting-single", "One resting node", "relay-web-durable", "centrifugo-web"),
        _resting("resting-cluster", "A resting cluster of three", "relay-durable-rooms", "jetstream-rooms"),
        _resting("resting-redis", "Four resting nodes on Redis", "relay-redis-4", "centrifugo-redis-4"),
        SessionsRow("idle-sessions"),
        Procedure("start-up", (), lambda _, settings: footprint.start_up(settings.baseline, min(settings.rounds, 7))),
    ),
}
ROWS = {row.name: row for rows in GROUPS.values() for row in rows}


def select(names: Sequence[str]) -> list[Row]:
    """Return the rows that ``names`` mentions by their own name or their group's, in the usual order."""
    return [row for group, rows in GROUPS.items() for row in rows if group in names or row.name in names]


def run(rows: Sequence[Row], pool: Pool, settings: Settings) -> Iterator[tuple[Row, list[Figure] | Exception]]:
    """Measure each row, and yield it with its figures or its error. A failure does not affect the other rows."""
    try:
        for position, row in enumerate(rows):
            outcome: list[Figure] | Exception
            try:
                outcome = row.measure(pool, settings)
                pool.stop(keep=[name for later in rows[position + 1 :] for name in later.deployments])
            except Exception as error:  # noqa: BLE001 - the caller reports it and exits with an error
                outcome = error
                with contextlib.suppress(LoadFailed):  # a consequence of the error that is being reported
                    pool.stop()
            yield row, outcome
    finally:
        pool.stop()
