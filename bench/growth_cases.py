"""The workloads of ``bench/growth``.

Each is a generator that starts a node, fills it to the given size, and then runs one round whenever it is advanced.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import attrs
import peers
from deployments import redis_server
from overload_cases.case import STALL_MS_MAX, Figure
from overload_cases.clients import JsonClient, MqttClient
from overload_cases.servers import Relay, Server, Testbed

from relay.bench.server import cpu_s

BODY = "x" * 128
JOB = {"kind": "push", "name": "job", "queue": "jobs", "body": BODY}
CONSUME = {"kind": "consume", "name": "jobs", "credits": 64}
DAY_MS = 86_400_000
DUE_INTERVAL_MS = 10
LEAD_MS = 100
"""The time allowed for enqueueing the jobs that are about to fall due."""
SEARCHED_JOBS = 10_000
"""The number of jobs that one search examines."""
SUBSCRIPTIONS_PER_CLIENT = 1000
HEARTBEAT_S = 600
"""Long enough for a whole case, because the clients answer pings only while they wait for a response."""


@attrs.define
class Trial:
    """One side of a comparison: a node, its store and what they have spent.

    Attributes:
        costs_us: The CPU time per operation in each round.
        lateness_ms: How late each delayed job arrived.
        figures: Further results, which have no target.
    """

    testbed: Testbed
    store: str
    rounds: int
    rng: random.Random = attrs.field(factory=lambda: random.Random(1))
    costs_us: list[float] = attrs.field(factory=list)
    lateness_ms: list[int] = attrs.field(factory=list)
    figures: list[Figure] = attrs.field(factory=list)
    _pids: list[int] = attrs.field(factory=list)
    _redis_url: str = ""

    def start_node(self, records_stalls: bool = False, **sections: Any) -> Server:
        """Start the node, with a Redis of its own if that is the store."""
        if self.store == "redis":
            (redis,) = self.testbed.enter_context(redis_server()).servers
            self._pids.append(redis.pid)
            self._redis_url = redis.addresses["tcp"].replace("tcp:", "redis:")
            sections["store"] = {"kind": "redis"}
            sections["redis"] = {"address": redis.addresses["tcp"].replace("//", "")}

        if not records_stalls:
            sections["handlers"] = {}  # The timer of that plugin would add the same cost to both sides.
        node = self.testbed.start_server(has_tokens=False, timing={"heartbeat_s": HEARTBEAT_S}, **sections)
        self._pids.append(node.process.pid)
        return node

    def pop_longest_redis_command_ms(self) -> int:
        """Return the duration of Redis's longest command since the last call. The first call starts measuring."""
        command = partial(peers.output, peers.executable("redis-cli"), "-u", self._redis_url)
        command("CONFIG", "SET", "latency-monitor-threshold", "1")
        latencies_ms = command("LATENCY", "HISTORY", "command").split()[1::2]
        command("LATENCY", "RESET")
        return max(map(int, latencies_ms), default=0)

    def connect(self, node: Server) -> JsonClient:
        """Connect a client that stays until the case ends."""
        self.testbed.user_count += 1
        return self.testbed.enter_context(closing(JsonClient(node, f"u{self.testbed.user_count}")))

    @contextmanager
    def measure(self, operations: int) -> Iterator[None]:
        """Record a ``with`` block as one round."""
        before_s = sum(map(cpu_s, self._pids))
        yield
        used_s = sum(map(cpu_s, self._pids)) - before_s
        self.costs_us.append(used_s * 1e6 / operations)


def delayed_jobs(trial: Trial, size: int, per_round: int = 40) -> Iterator[None]:
    """Deliver jobs that fall due 100 times a second, among others that are due tomorrow."""
    node = trial.start_node()
    producer = trial.connect(node)
    tomorrow_ms = _now_ms() + DAY_MS
    producer.request_all({**JOB, "deliver_at": tomorrow_ms + index} for index in range(size))
    producer.request_all([JOB])
    worker = trial.connect(node)
    with node.measure() as cost:
        worker.send(CONSUME)
        _finish_job(worker)
    trial.figures.append(Figure("the node's CPU seconds until the first job", cost.cpu_s))

    while True:
        yield
        start_ms = _now_ms() + LEAD_MS
        due_times = [start_ms + index * DUE_INTERVAL_MS for index in range(per_round)]
        with trial.measure(per_round):
            producer.request_all({**JOB, "deliver_at": due_ms, "body": due_ms} for due_ms in due_times)
            for _ in due_times:
                due_ms = _finish_job(worker)
                trial.lateness_ms.append(_now_ms() - due_ms)


def ordering_keys(trial: Trial, size: int, per_round: int = 1400) -> Iterator[None]:
    """Drain a backlog whose jobs have this many ordering keys, in random order."""
    return _drain_backlog(trial, trial.rng.choices(range(size), k=per_round * trial.rounds))


def ordering_runs(trial: Trial, size: int, per_round: int = 1400) -> Iterator[None]:
    """Drain a backlog in which the jobs of each ordering key follow one another."""
    return _drain_backlog(trial, sorted(trial.rng.choices(range(size), k=per_round * trial.rounds)))


def _drain_backlog(trial: Trial, keys: list[int]) -> Iterator[None]:
    client = trial.connect(trial.start_node())
    client.request_all({**JOB, "ordering_key": f"k{key}"} for key in keys)
    per_round = len(keys) // trial.rounds

    for number in itertools.count():
        yield
        with trial.measure(per_round):
            if number == 0:
                client.send(CONSUME)
            for _ in range(per_round):
                _finish_job(client)


def deep_retained(trial: Trial, size: int, per_round: int = 200) -> Iterator[None]:
    """Subscribe to one device's branch in a deep tree of retained messages."""
    node = trial.start_node()
    trial.connect(node).request_all(map(_retained_state, range(size)))

    while True:
        yield
        with closing(MqttClient(node, "device")) as client, trial.measure(per_round):
            for device in trial.rng.choices(range(size), k=per_round):
                client.subscribe(f"acme/eu/plant/devices/{device}/#", qos=0)
                client.receive(MqttClient.PUBLISH)


def channels(trial: Trial, size: int, per_round: int = 1000) -> Iterator[None]:
    """Publish to a random one of the channels, which have a durable history."""
    client = trial.connect(
        trial.start_node(
            channels=[{"pattern": "room.*", "history": {"kind": "durable", "messages_max": 1000, "age_s_max": "1d"}}]
        )
    )
    client.request_all(_publication(f"room.{room}") for room in range(size))

    while True:
        yield
        with trial.measure(per_round):
            client.request_all(_publication(f"room.{room}") for room in trial.rng.choices(range(size), k=per_round))


def subscriptions(trial: Trial, size: int, per_round: int = 400) -> Iterator[None]:
    """Subscribe, publish and unsubscribe, among other subscriptions. Half of all subscriptions are patterns."""

    def request(kind: str, site: int) -> dict[str, Any]:
        sensor = "*" if site % 2 else "roof"
        return {"kind": kind, "name": f"site.{site}.{sensor}.temp"}

    node = trial.start_node()
    for first in range(0, size, SUBSCRIPTIONS_PER_CLIENT):
        sites = range(first, min(size, first + SUBSCRIPTIONS_PER_CLIENT))
        trial.connect(node).request_all(request("subscribe", site) for site in sites)
    client = trial.connect(node)

    for first in itertools.count(size, per_round):
        yield
        sites = range(first, first + per_round)
        with trial.measure(per_round):
            client.request_all(request("subscribe", site) for site in sites)
            client.request_all(_publication(f"site.{site}.roof.temp") for site in sites)
            client.request_all(request("unsubscribe", site) for site in sites)


def retained(trial: Trial, size: int, per_round: int = 1000) -> Iterator[None]:
    """Replace a random one of the retained messages."""
    client = trial.connect(trial.start_node())
    client.request_all(map(_retained_state, range(size)))

    while True:
        yield
        with trial.measure(per_round):
            client.request_all(map(_retained_state, trial.rng.choices(range(size), k=per_round)))


def jobs(trial: Trial, size: int, per_round: int = 1000) -> Iterator[None]:
    """Add a job to a backlog, and finish the oldest one."""
    node = trial.start_node()
    producer = trial.connect(node)
    producer.request_all(itertools.repeat(JOB, size))
    worker = trial.connect(node)
    yield

    worker.send(CONSUME)
    while True:
        with trial.measure(per_round):
            producer.request_all(itertools.repeat(JOB, per_round))
            for _ in range(per_round):
                _finish_job(worker)
        yield


def job_pages(trial: Trial, size: int) -> Iterator[None]:
    """List a page of delayed jobs, search without a match, and show, run and cancel one job."""
    node = trial.start_node(records_stalls=True)
    assert isinstance(node, Relay)
    trial.connect(node).request_all(itertools.repeat({**JOB, "deliver_at": _now_ms() + DAY_MS}, size))
    call = partial(node.call_api, queue="jobs")
    stalls_ms = []
    commands_ms = []

    for _ in range(trial.rounds):
        yield
        if trial.store == "redis":
            trial.pop_longest_redis_command_ms()
        offset = trial.rng.randint(1, size)
        with node.measure() as cost, trial.measure(1):
            call("queue.jobs", after=offset // 2, limit=1000)
            call("queue.jobs", after=trial.rng.randint(0, max(0, size - SEARCHED_JOBS)), search="no such text")
            if call("queue.run", offset=offset)["outcome"] == "waiting":
                call("queue.job", offset=offset)
            call("queue.cancel", offset=offset)
        stalls_ms.append(cost.stall_ms)
        if trial.store == "redis":
            commands_ms.append(trial.pop_longest_redis_command_ms())

    trial.figures.append(Figure("longest stall, ms (0: under 20)", max(stalls_ms), most=STALL_MS_MAX))
    if commands_ms:
        trial.figures.append(Figure("Redis's longest command, ms", max(commands_ms), most=STALL_MS_MAX))
    yield


def schedules(trial: Trial, size: int, per_round: int = 50) -> Iterator[None]:
    """Run schedules that are due every second, among others that are due once a year."""
    yearly = [{"name": f"yearly{index}", "cron": "@yearly", "queue": "reports"} for index in range(size)]
    frequent = [{"name": f"frequent{index}", "cron": "* * * * * *", "queue": "jobs"} for index in range(per_round)]
    node = trial.start_node(schedules=yearly + frequent)
    with closing(JsonClient(node)) as worker:
        worker.send(CONSUME)
        worker.receive("push")  # This shows that the schedules run.

    while True:
        yield
        with trial.measure(per_round):
            time.sleep(1)


def sessions(trial: Trial, size: int, per_round: int = 25) -> Iterator[None]:
    """Send a message to one of the stored MQTT sessions, whose device then connects, receives it and leaves."""
    node = trial.start_node()
    for first in range(0, size, per_round):
        devices = {number: MqttClient(node, f"d{number}", clean=False) for number in range(first, first + per_round)}
        for number, device in devices.items():
            device.subscribe(f"device/{number}")
        for device in devices.values():
            device.receive(MqttClient.SUBACK)
            device.close()
    backend = trial.testbed.enter_context(closing(MqttClient(node, "backend")))

    while True:
        yield
        with trial.measure(per_round):
            for number in trial.rng.choices(range(size), k=per_round):
                backend.publish_all([f"device/{number}"])
                with closing(MqttClient(node, f"d{number}", clean=False)) as device:
                    device.receive(MqttClient.PUBLISH)


def _publication(channel: str) -> dict[str, Any]:
    return {"kind": "publish", "name": channel, "body": BODY}


def _retained_state(device: int) -> dict[str, Any]:
    return {**_publication(f"acme.eu.plant.devices.{device}.state"), "flags": ["retained"]}


def _finish_job(worker: JsonClient) -> Any:
    """Receive and acknowledge a job, and return its body."""
    job = worker.receive("push")
    worker.send({"kind": "ack", "name": "jobs", "offset": job["offset"]})
    return job["body"]


def _now_ms() -> int:
    return int(time.time() * 1000)


Workload = Callable[[Trial, int], Iterator[None]]


@attrs.frozen
class Case:
    """Compares a workload at ``size`` with itself, or with ``baseline``, at ``usual_size``."""

    workload: Workload
    usual_size: int = 10_000
    size: int = 100_000
    ratio_max: float = 2
    baseline: Workload | None = None


CASES = {
    case.workload.__name__: case
    for case in (
        Case(delayed_jobs, size=500_000, ratio_max=1.5),
        Case(ordering_keys, usual_size=1000, size=10),
        Case(ordering_runs, usual_size=1000, size=10, baseline=ordering_keys),
        Case(deep_retained, ratio_max=1.5),
        Case(channels),
        Case(subscriptions),
        Case(retained),
        Case(jobs),
        Case(job_pages, size=500_000, ratio_max=1.5),
        Case(schedules, usual_size=100, size=1000),
        Case(sessions, usual_size=1000, size=10_000),
    )
}
