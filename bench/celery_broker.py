"""Measures Celery with relay as its broker.

    bin/compile bench/celery_broker.py speed [--rounds 7] [--tasks 2000]
    bin/compile bench/celery_broker.py memory [--rounds 10] [--tasks 10000]

``speed`` takes turns with a Redis that syncs every write, and counts the CPU time of the sender, the worker with its
two pool processes, and the server. It needs ``redis-server`` and the Python package ``redis``.
``memory`` prints the size of each process after each round.
"""

import argparse
import statistics
import time
from contextlib import ExitStack

import psutil

from relay.test.support.polling import wait_until
from relay.test.support.servers.celery_site import CelerySite, broker_url, guide_config
from relay.test.support.servers.node_process import running
from relay.test.support.servers.redis_process import RedisProcess

ARGUMENT = "x" * 127
WARM_UP_TASKS = 200


class Side:
    """A broker, with a sender and a worker."""

    def __init__(self, stack, name, server, url):
        self.name = name
        self._site = stack.enter_context(CelerySite(url))
        worker = self._site.start_worker("--queues=celery", pool="prefork", concurrency=2)
        self._processes = {
            "sender": [psutil.Process()],
            "worker": with_children(worker.pid),
            "server": with_children(server.pid),
        }
        self.run(WARM_UP_TASKS)

    def run(self, tasks):
        """Send tasks one at a time, and wait for them to run. Return each role's CPU time per task, in µs."""
        journal = self._site.journal
        journal.write_text("")
        before = self.measure(cpu_s)
        for _ in range(tasks):
            self._site.send("record", ARGUMENT)
        wait_until(lambda: journal.stat().st_size >= tasks * (len(ARGUMENT) + 1), interval_s=0.05)
        return {role: 1e6 * (used - before[role]) / tasks for role, used in self.measure(cpu_s).items()}

    def measure(self, function):
        return {role: sum(map(function, processes)) for role, processes in self._processes.items()}


def with_children(pid):
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


def cpu_s(process):
    times = process.cpu_times()
    return times.user + times.system


def describe(figures, unit):
    return ", ".join(f"{role} {value:.1f} {unit}" for role, value in figures.items())


def start_relay(stack):
    node = stack.enter_context(running(guide_config()))
    return Side(stack, "relay", node, broker_url(node))


def start_redis(stack):
    redis = RedisProcess("--appendonly", "yes", "--appendfsync", "always")
    stack.callback(redis.close)
    return Side(stack, "Redis", redis.start(), f"redis://127.0.0.1:{redis.port}")


def speed(stack, rounds=7, tasks=2000):
    sides = [start_relay(stack), start_redis(stack)]
    ratios = {"per CPU second": [], "per second": []}
    for _ in range(rounds):
        cost_us = {}
        elapsed_s = {}
        for side in sides:
            started = time.monotonic()
            costs = side.run(tasks)
            elapsed_s[side.name] = time.monotonic() - started
            cost_us[side.name] = sum(costs.values())
            print(f"{side.name}: {tasks / elapsed_s[side.name]:.0f} tasks/s; {describe(costs, 'µs')}", flush=True)
        ratios["per CPU second"].append(cost_us["Redis"] / cost_us["relay"])
        ratios["per second"].append(elapsed_s["Redis"] / elapsed_s["relay"])
        sides.reverse()
    for name, values in ratios.items():
        print(f"tasks {name}, relay ÷ Redis: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})")


def memory(stack, rounds=10, tasks=10_000):
    side = start_relay(stack)
    for done in range(1, rounds + 1):
        side.run(tasks)
        sizes = side.measure(lambda process: process.memory_info().rss / 2**20)
        print(f"{done * tasks} tasks: {describe(sizes, 'MiB')}", flush=True)


def main():
    cases = {"speed": speed, "memory": memory}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=cases)
    parser.add_argument("--rounds", type=int, default=argparse.SUPPRESS)
    parser.add_argument("--tasks", type=int, default=argparse.SUPPRESS)
    options = vars(parser.parse_args())
    with ExitStack() as stack:
        cases[options.pop("case")](stack, **options)


if __name__ == "__main__":
    main()
