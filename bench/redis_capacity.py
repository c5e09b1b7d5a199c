"""Measure what logins, messages and a new node cost with Redis, and how a frozen node affects logins on the others.

    bin/compile bench/redis_capacity.py [--nodes 4] [--users 1200]

Each user has a token, a device and a channel of their own, and connects over TCP.
"""

import argparse
import asyncio
import contextlib
import signal
import statistics
import time

from relay.client.aio import connect
from relay.test.interop.topologies.endpoints import SECRET, new_user, token_for
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import sharing
from relay.test.support.settings import ALL_PERMISSIONS

SETTINGS = {
    "store": {"kind": "redis"},
    "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}]},
    "channels": [{"pattern": "kept.*", "history": {"kind": "durable", "messages_max": 1000}}],
}
IN_FLIGHT = 50
BODY = "x" * 100
FREEZE_S = 1.5
"""This is shorter than ``redis.silent_s``, so the others still count on the frozen node."""
FREEZES = 3


async def log_in(node):
    user = new_user()
    client = await connect(node.tcp, token=token_for(user), device="phone")
    await client.subscribe(f"own.{user}", lambda event: None)
    return client


async def print_cost(label, redis, nodes, count, action):
    """Run ``action(number)`` ``count`` times, print the cost of each, and return the results."""

    def read_counters():
        redis_bytes = int(redis.info("INFO", "memory")["used_memory"])
        return sum(node.cpu_s() for node in nodes), sum(node.rss() for node in nodes), redis.cpu_s(), redis_bytes

    before = read_counters()
    results = []
    for start in range(0, count, IN_FLIGHT):
        results += await asyncio.gather(*map(action, range(start, min(count, start + IN_FLIGHT))))
    costs = [(now - then) / count for now, then in zip(read_counters(), before, strict=True)]
    node_s, node_bytes, redis_s, redis_bytes = costs
    print(
        f"{label}: nodes {node_s * 1e6:.0f} µs, {node_bytes:.0f} B; Redis {redis_s * 1e6:.0f} µs, {redis_bytes:.0f} B"
    )
    return results


async def measure_start(redis, user_count):
    with contextlib.closing(NodeProcess({**SETTINGS, "redis": {"address": redis.address}})) as node:
        started = time.monotonic()
        await asyncio.to_thread(node.start)
        client = await log_in(node)
        elapsed_s = time.monotonic() - started
        print(f"new node beside {user_count} users: {elapsed_s:.1f} s, {node.cpu_s():.2f} CPU s, {node.rss():,} B")
        await client.close()
        await asyncio.to_thread(node.stop)


async def measure_costs(redis, nodes, user_count):
    await measure_start(redis, user_count=0)
    clients = await print_cost("login", redis, nodes, user_count, lambda number: log_in(nodes[number % len(nodes)]))

    def subscribe(number):
        return clients[number].subscribe(f"kept.{clients[number].welcome.user}", lambda event: None)

    def publish(prefix, number):
        index = number % user_count
        return clients[index].publish(f"{prefix}.{clients[index - 1].welcome.user}", BODY)

    await print_cost("subscription with history", redis, nodes, user_count, subscribe)
    await print_cost("message", redis, nodes, 5 * user_count, lambda number: publish("own", number))
    await print_cost("message with history", redis, nodes, 5 * user_count, lambda number: publish("kept", number))
    await measure_start(redis, user_count)
    await asyncio.gather(*(client.close() for client in clients))


async def measure_journal(redis, nodes, message_count):
    """Publish to offline MQTT sessions, and then to topics that are journaled but have no subscriber any more.

    The second figure is the part that the journal's shard cannot share with others, except for sending each entry.
    """
    devices = [new_user() for _ in range(IN_FLIGHT)]
    publishers = [await log_in(node) for node in nodes]

    def send_from_all_devices(build_packet):
        for index, name in enumerate(devices):
            port = nodes[index % len(nodes)].stream
            with MqttSocket(port, name, clean=False, user=name, password=token_for(name).encode()) as device:
                device.request(build_packet(f"devices/{name}/commands"))
                device.disconnect()

    def publish(number):
        index = number % len(devices)
        return publishers[(index + 1) % len(nodes)].publish(f"devices.{devices[index]}.commands", BODY)

    send_from_all_devices(lambda topic: mqtt.subscribe(1, topic, options=1))
    await print_cost("message to a persistent session", redis, nodes, message_count, publish)
    send_from_all_devices(lambda topic: mqtt.unsubscribe(1, topic))
    await print_cost("journal entry alone", redis, nodes, message_count, publish)
    await asyncio.gather(*(publisher.close() for publisher in publishers))


async def time_logins(nodes):
    """Log in one client at a time for ``FREEZE_S``, and return the durations in milliseconds."""
    durations = []
    deadline = time.monotonic() + FREEZE_S
    while time.monotonic() < deadline:
        started = time.monotonic()
        client = await log_in(nodes[len(durations) % len(nodes)])
        durations.append((time.monotonic() - started) * 1000)
        await client.close()
    return durations


async def measure_frozen_node(frozen, *others):
    usual = []
    while_frozen = []
    for _ in range(FREEZES):
        usual += await time_logins(others)
        with contextlib.ExitStack() as thaw:
            frozen.send(signal.SIGSTOP)
            thaw.callback(frozen.send, signal.SIGCONT)
            while_frozen += await time_logins(others)
    for label, durations in (("usual", usual), ("one node frozen", while_frozen)):
        print(f"{label}: p99 of {len(durations)} logins {statistics.quantiles(durations, n=100)[-1]:.1f} ms")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--users", type=int, default=1200)
    options = parser.parse_args()
    with sharing(options.nodes, SETTINGS) as (redis, nodes):
        asyncio.run(measure_costs(redis, nodes, options.users))
        asyncio.run(measure_journal(redis, nodes, 5 * options.users))
        asyncio.run(measure_frozen_node(*nodes))


if __name__ == "__main__":
    main()
