"""Cases in which the members of large rooms watch each other's presence."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from overload_cases.case import STALL_MS_MAX, Case, Figure, poll
from overload_cases.clients import Crowd
from overload_cases.servers import TIMEOUT_S, Server, Testbed

DURABLE_ROOMS = [{"pattern": "room.kept.*", "history": {"kind": "durable", "messages_max": 1000}}]


def large_room(testbed: Testbed, count: int = 3000, departure: str = "leave") -> Iterator[Figure]:
    """Members join one room and watch it. Then they all leave, or vanish until their sessions expire."""
    node = testbed.start_server(timing={"resume_window_s": 3})
    with node.measure() as joining:
        members = Crowd([node], count, subscribe="room.1+")
        expected_events = count * (count - 1) // 2
        poll(lambda: members.stats()["joined"] >= expected_events, TIMEOUT_S)
    yield Figure("joined events", members.stats()["joined"], most=expected_events, least=expected_events)
    yield Figure("joining: CPU, s", joining.cpu_s, most=10)
    yield Figure("joining: longest stall, ms", joining.stall_ms, most=STALL_MS_MAX)

    with node.measure() as leaving:
        if departure == "leave":
            members.command("leave")
        else:
            members.process.kill()
        poll(lambda: node.metric("relay_sessions_ended_total") >= count, TIMEOUT_S, interval_s=0.5)
    yield Figure("leaving: CPU, s", leaving.cpu_s)
    yield Figure("leaving: longest stall, ms", leaving.stall_ms, most=STALL_MS_MAX)
    yield Figure("peak memory, MiB", node.memory_mib("VmHWM"))


def start_application(nodes: Sequence[Server], count: int, members: int) -> tuple[Crowd, Crowd]:
    """Start subscribers and a publisher of 100 messages a second on nodes that have ``DURABLE_ROOMS``.

    Each subscriber has a channel of its own, a common one, and a room with presence and a durable history.
    """
    rooms = count // members
    subscribers = Crowd(nodes, count, rooms=rooms, subscribe="user.%u,room.all,room.kept.%r+", recover=True)
    publisher = Crowd(nodes[-1:], scheme="ws", rooms=rooms, publish="room.kept.%r", ack=True)
    publisher.command("publish", 100, 600)
    time.sleep(1)
    subscribers.command("reset")
    return subscribers, publisher


def restart_rooms(testbed: Testbed, count: int = 10_000, small: int = 20, large: int = 500) -> Iterator[Figure]:
    """A node restarts and its clients return, first in small rooms and then in large ones."""
    costs = {}
    for members in (small, large):
        node = testbed.start_server(channels=DURABLE_ROOMS)
        subscribers, publisher = start_application([node], count, members)
        node.restart()
        with node.measure() as cost:
            time.sleep(1)
            subscribers.wait_until_connected(timeout_s=100)
        costs[members] = cost

        stats = subscribers.stats()
        yield Figure(f"rooms of {members}: clients back", stats["ready"], least=count)
        yield Figure(f"rooms of {members}: events out of sequence", stats["out of sequence"], most=0)
        yield Figure(f"rooms of {members}: time, s", cost.seconds)
        yield Figure(f"rooms of {members}: CPU, s", cost.cpu_s)
        yield Figure(f"rooms of {members}: longest stall, ms", cost.stall_ms)
        for process in (node.process, subscribers.process, publisher.process):
            process.kill()

    yield Figure("time, large / small", costs[large].seconds / costs[small].seconds, most=2)
    yield Figure("CPU, large / small", costs[large].cpu_s / costs[small].cpu_s, most=2)


CASES = (Case(large_room), Case(restart_rooms))
