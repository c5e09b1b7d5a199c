"""Cases that compare the cost of other kinds of publishing with that of plain messages on few channels."""

from __future__ import annotations

import http.client
import ssl
import statistics
from collections.abc import Iterator
from contextlib import ExitStack, closing

from deployments import LOCAL

from overload_cases.case import Case, Figure, poll
from overload_cases.clients import Crowd
from overload_cases.servers import TIMEOUT_S, Server, Testbed
from relay.bench.load import LoadFailed


def many_channels(testbed: Testbed, burst: int = 10_000, rounds: int = 15) -> Iterator[Figure]:
    """A client publishes at random to 5,000, 50,000 and 500,000 channels that have no subscribers."""
    rules = [{"pattern": f"other{index}.**", "echo": False} for index in range(5)]
    node = testbed.start_server(channels=rules)
    costs_us = {}
    for count in (5000, 50_000, 500_000):
        publisher = Crowd([node], rooms=count, publish="room.%r", ack=True)
        costs_us[count] = statistics.median(_measure_burst(node, publisher, burst) for _ in range(rounds))
        yield Figure(f"µs per publication, over {count:,}", costs_us[count])
        yield Figure(f"MiB of memory, over {count:,}", node.memory_mib())

    for count in (50_000, 500_000):
        yield Figure(f"ratio with {count:,} channels", costs_us[count] / costs_us[5000], most=2)


def conflation(testbed: Testbed, clients: int = 16, burst: int = 200, rounds: int = 15) -> Iterator[Figure]:
    """Clients publish to channels with one subscriber each, with and without a conflation key and a TTL."""
    node = testbed.start_server()
    subscribers = Crowd([node], clients, rooms=clients, subscribe="room.%r")
    costs_us = []
    for label, fields in (("plain", ""), ("with key and TTL", '"conflation_key":"k","ttl_ms":60000,')):
        publishers = Crowd([node], clients, rooms=clients, publish="room.%r", ack=True, fields=fields)
        costs_us.append(statistics.median(_measure_burst(node, publishers, burst) for _ in range(rounds)))
        yield Figure(f"µs per publication, {label}", costs_us[-1])
        yield Figure(f"events received, {label}", subscribers.command("reset")["events"], least=1)
    yield Figure("ratio of the costs", costs_us[1] / costs_us[0], most=2.5)


def sse_history(testbed: Testbed, clients: int = 500, burst: int = 20, rounds: int = 15) -> Iterator[Figure]:
    """Clients read one channel as server-sent events, without and with a history."""
    node = testbed.start_server(channels=[{"pattern": "room.history", "history": {}}])
    tls = ssl.create_default_context(cafile=testbed.certificate)
    costs_us = []
    for channel in ("room.plain", "room.history"):
        publisher = Crowd([node], publish=channel, ack=True)
        with ExitStack() as stack:
            streams = [
                stack.enter_context(closing(_open_stream(node, tls, f"reader{index}", channel)))
                for index in range(clients)
            ]
            samples_s = []
            for _ in range(rounds):
                with node.measure() as cost:
                    publisher.command("burst", burst)
                    for stream in streams:
                        _read_events(stream, burst)
                samples_s.append(cost.cpu_s)

        costs_us.append(statistics.median(samples_s) * 1e6 / (clients * burst))
        yield Figure(f"µs per delivery, in {channel}", costs_us[-1])
    yield Figure("ratio of the costs", costs_us[1] / costs_us[0], most=1.5)


def _measure_burst(node: Server, publishers: Crowd, burst: int) -> float:
    """Let each client publish ``burst`` messages, and return the µs of CPU time for one."""
    total = publishers.count * burst
    publishers.command("reset")
    with node.measure() as cost:
        publishers.command("burst", burst)
        if not poll(lambda: publishers.stats()["acked"] >= total, TIMEOUT_S):
            raise LoadFailed(f"not all of {total} publications were acknowledged: {dict(publishers.stats())}")
    return cost.cpu_s * 1e6 / total


def _open_stream(node: Server, tls: ssl.SSLContext, user: str, channel: str) -> http.client.HTTPResponse:
    """Subscribe through ``/events``. Closing the response closes the connection."""
    connection = http.client.HTTPSConnection(LOCAL, node.ports["wss"], timeout=TIMEOUT_S, context=tls)
    connection.request("GET", f"/events?channel={channel}", headers={"Authorization": f"Bearer {node.token(user)}"})
    response = connection.getresponse()
    if response.status != http.HTTPStatus.OK:
        raise LoadFailed(f"/events failed: {response.read().decode()}")
    return response


def _read_events(stream: http.client.HTTPResponse, count: int) -> None:
    while count:
        line = stream.readline()
        if not line:
            raise LoadFailed("the server closed an event stream")
        if line.startswith(b'data: {"channel"'):
            count -= 1


CASES = (Case(many_channels), Case(conflation), Case(sse_history))
