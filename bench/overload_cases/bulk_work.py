"""Cases in which one event causes work for many sessions or items, which could stall the event loop."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable, Iterator

from overload_cases.case import STALL_MS_MAX, Case, Figure, poll
from overload_cases.clients import Crowd, JsonClient, MqttClient
from overload_cases.memory import BODY_BYTES, create_offline_devices
from overload_cases.servers import TIMEOUT_S, Cost, Testbed

PATTERNS_PER_CLIENT = 1000
DAY_S = 86_400
PAGE_ROWS = 1000
PAGE_STALL_MS_MAX = 50


def figures_of(phase: str, cost: Cost) -> Iterator[Figure]:
    """Yield the longest stall and the CPU time of a phase."""
    yield Figure(f"{phase}: longest stall, ms", cost.stall_ms, most=STALL_MS_MAX)
    yield Figure(f"{phase}: CPU, s", cost.cpu_s)


def offline_broadcast(testbed: Testbed, count: int = 10_000) -> Iterator[Figure]:
    """Messages with QoS 1 are stored for offline MQTT devices: first one, and then 20 at once."""
    node = testbed.start_server(has_tokens=False)
    create_offline_devices(node, count)
    publisher = MqttClient(node, "backend")
    for messages in (1, 20):
        with node.measure() as cost:
            publisher.publish_all(itertools.repeat("all", messages), BODY_BYTES)
        yield from figures_of(f"{messages} at once", cost)


def expiry(testbed: Testbed, count: int = 15_000, close: str = "reset") -> Iterator[Figure]:
    """Clients with five subscriptions each vanish together, with a reset or a fin, and their sessions expire."""
    node = testbed.start_server(timing={"resume_window_s": 5})
    channels = "user.%u,room.%r,room.all,room.a.%u,room.b.%u"
    clients = Crowd([node], count, "ws", rooms=count // 10, subscribe=channels, resets=close == "reset")
    with node.measure() as cost:
        clients.process.kill()
        poll(lambda: node.metric("relay_sessions_ended_total") >= count, TIMEOUT_S, interval_s=1)
    yield Figure("sessions ended", node.metric("relay_sessions_ended_total"), least=count)
    yield from figures_of("vanishing", cost)


def wildcards(testbed: Testbed, count: int = 100_000) -> Iterator[Figure]:
    """The holders of many wildcard subscriptions disconnect together."""
    node = testbed.start_server(has_tokens=False)
    clients = []
    for first in range(0, count, PATTERNS_PER_CLIENT):
        client = JsonClient(node, f"u{first}")
        sites = range(first, first + PATTERNS_PER_CLIENT)
        client.request_all({"kind": "subscribe", "name": f"site.{site}.*.temp"} for site in sites)
        clients.append(client)

    with node.measure() as cost:
        for client in clients:
            client.close()
        poll(lambda: not node.metric("relay_channels"), TIMEOUT_S, interval_s=0.3)
    yield Figure("subscriptions left", node.metric("relay_channels"), most=0)
    yield from figures_of("disconnecting", cost)


def retained(testbed: Testbed, count: int = 100_000) -> Iterator[Figure]:
    """A dashboard subscribes to all retained messages."""
    node = testbed.start_server(has_tokens=False)
    client = MqttClient(node, "backend")
    client.publish_all((f"acme/eu/plant/devices/{number}/state" for number in range(count)), retain=True, window=200)
    with node.measure() as cost:
        client.subscribe("acme/eu/plant/devices/+/state", qos=0)
        for _ in range(count):
            client.receive(MqttClient.PUBLISH)
    yield from figures_of("subscribing", cost)


def delete_keys(testbed: Testbed, count: int = 90_000) -> Iterator[Figure]:
    """10,000 keys are deleted by their prefix."""
    (node,) = testbed.start_cluster(size=1, has_tokens=False)
    client = JsonClient(node)
    stride = 7919  # A prime, so that the keys are not inserted in order.
    keys = (f"k/{number * stride % count:06}" for number in range(count))
    client.request_all({"kind": "pull", "name": "$raft.put", "body": {"key": key, "value": "x" * 128}} for key in keys)
    with node.measure() as cost:
        client.request_all([{"kind": "pull", "name": "$raft.delete", "body": {"prefix": "k/00"}}])
    yield from figures_of("deleting", cost)


def browse_keys(testbed: Testbed, count: int = 100_000) -> Iterator[Figure]:
    """The console reads the largest pages of a key group that also has a lock and a lease for every tenth key."""
    groups = [{"name": "orders", "keys_max": 2 * count}]
    node = testbed.start_server(has_tokens=False, store={"kind": "memory"}, key_groups=groups)
    client = JsonClient(node)

    def call_all(name: str, bodies: Iterable[dict[str, object]]) -> None:
        client.request_all({"kind": "pull", "name": f"$keys.orders.{name}", "body": body} for body in bodies)

    locks = range(count // 10)
    call_all("put", ({"key": f"k/{number:06}", "value": "x" * 256} for number in range(count)))
    call_all("lease_grant", ({"ttl_s": 3600} for _ in locks))
    lease = node.call_api("kv.leases", group="orders", limit=1)["leases"][0]["lease"]
    call_all("campaign", ({"election": f"lock{number}", "candidate": "me", "lease": lease} for number in locks))

    for operation in ("kv.list", "kv.leases", "kv.elections"):
        with node.measure() as cost:
            page = node.call_api(operation, group="orders", limit=PAGE_ROWS)
            while page["next"]:
                page = node.call_api(operation, group="orders", limit=PAGE_ROWS, after=page["next"])
        yield Figure(f"{operation}: longest stall, ms", cost.stall_ms, most=PAGE_STALL_MS_MAX)


def delayed_jobs(testbed: Testbed, count: int = 500_000, store: str = "sqlite") -> Iterator[Figure]:
    """A queue's first worker gets a job that follows many delayed ones. The store is sqlite or memory."""
    node = testbed.start_server(has_tokens=False, store={"kind": store})
    client = JsonClient(node)
    job = {"kind": "push", "name": "job", "queue": "jobs"}
    tomorrow_ms = int(time.time() + DAY_S) * 1000
    client.request_all({**job, "deliver_at": tomorrow_ms + index} for index in range(count))
    client.request_all([job])
    with node.measure() as cost:
        client.send({"kind": "consume", "name": "jobs", "credits": 1})
        client.receive("push")
    yield from figures_of("loading", cost)


CASES = (
    Case(offline_broadcast),
    Case(expiry),
    Case(wildcards),
    Case(retained),
    Case(delete_keys),
    Case(browse_keys),
    Case(delayed_jobs),
)
