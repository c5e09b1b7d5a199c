"""Cases that compare the cost of one operation in a small and in a large data set."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import closing

from overload_cases.case import Case, Figure
from overload_cases.clients import JsonClient, MqttClient
from overload_cases.servers import Testbed

JOB = {"kind": "push", "name": "job", "queue": "jobs", "body": "x" * 128}
CONSUME = {"kind": "consume", "name": "jobs", "credits": 64}
DAY_MS = 86_400_000
DUE_INTERVAL_MS = 10
LEAD_MS = 2000
"""The time allowed for enqueueing the jobs that are about to fall due."""


def delayed_jobs(testbed: Testbed, small: int = 10_000, large: int = 500_000, due: int = 1000) -> Iterator[Figure]:
    """Many jobs are due tomorrow, while 100 others fall due each second."""
    costs_us = []
    for count in (small, large):
        node = testbed.start_server(has_tokens=False)
        tomorrow_ms = _now_ms() + DAY_MS
        with closing(JsonClient(node)) as client:
            client.request_all({**JOB, "deliver_at": tomorrow_ms + index} for index in range(count))
            client.request_all([JOB])
            with node.measure() as cost:
                client.send(CONSUME)
                _finish_job(client)
            yield Figure(f"CPU seconds until the first job, among {count:,}", cost.cpu_s)

            start_ms = _now_ms() + LEAD_MS
            due_times = [start_ms + index * DUE_INTERVAL_MS for index in range(due)]
            with closing(JsonClient(node)) as producer:
                producer.request_all({**JOB, "deliver_at": due_ms, "body": due_ms} for due_ms in due_times)
            late_ms = 0
            with node.measure() as cost:
                for _ in due_times:
                    due_ms = int(_finish_job(client))
                    late_ms = max(late_ms, _now_ms() - due_ms)
        node.stop()

        costs_us.append(cost.cpu_s * 1e6 / due)
        yield Figure(f"µs per due job, among {count:,}", costs_us[-1])
        yield Figure(f"longest lateness in ms, among {count:,}", late_ms, most=200)
    yield Figure("ratio of the costs", costs_us[1] / costs_us[0], most=1.5)


def ordering_keys(testbed: Testbed, count: int = 20_000) -> Iterator[Figure]:
    """A worker drains a backlog with 1,000 ordering keys, with 10, and with 10 that follow one another."""
    rng = random.Random(1)
    baseline_us = _drain_backlog(testbed, rng.choices(range(1000), k=count))
    yield Figure("µs per job with 1,000 keys", baseline_us)

    keys = rng.choices(range(10), k=count)
    yield Figure("ratio with 10 keys", _drain_backlog(testbed, keys) / baseline_us, most=2)
    yield Figure("ratio with 10 keys in runs", _drain_backlog(testbed, sorted(keys)) / baseline_us, most=2)


def deep_retained(testbed: Testbed, small: int = 10_000, large: int = 100_000, devices: int = 900) -> Iterator[Figure]:
    """Devices subscribe to their own branch of a deep tree of retained messages."""
    costs_us = []
    for count in (small, large):
        node = testbed.start_server(has_tokens=False)
        branches = [f"acme/eu/plant/devices/{index}" for index in range(count)]
        with closing(MqttClient(node, "backend")) as client:
            client.publish_all((f"{branch}/state" for branch in branches), retain=True, window=200)
            with node.measure() as cost:
                for branch in branches[:devices]:
                    client.subscribe(f"{branch}/#", qos=0)
                    client.receive(MqttClient.PUBLISH)
        node.stop()

        costs_us.append(cost.cpu_s * 1e6 / devices)
        yield Figure(f"µs per subscription, among {count:,}", costs_us[-1])
    yield Figure("ratio of the costs", costs_us[1] / costs_us[0], most=1.5)


def _drain_backlog(testbed: Testbed, keys: list[int]) -> float:
    """Enqueue a job for each key, and return the µs of CPU time that it takes to consume one."""
    node = testbed.start_server(has_tokens=False)
    with closing(JsonClient(node)) as client:
        client.request_all({**JOB, "ordering_key": f"k{key}"} for key in keys)
        with node.measure() as cost:
            client.send(CONSUME)
            for _ in keys:
                _finish_job(client)
    node.stop()
    return cost.cpu_s * 1e6 / len(keys)


def _finish_job(worker: JsonClient) -> int | str:
    """Receive and acknowledge a job, and return its body."""
    job = worker.receive("push")
    worker.send({"kind": "ack", "name": "jobs", "offset": job["offset"]})
    return job["body"]


def _now_ms() -> int:
    return int(time.time() * 1000)


CASES = (Case(delayed_jobs), Case(ordering_keys), Case(deep_retained))
