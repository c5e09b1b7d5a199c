"""The standard workloads of ``relay bench`` and their load generator parameters.

N is the number of connections. ``window`` and ``rate`` are parameters of the load generator.

::

    echo           each connection calls the node's ``bench.echo`` handler, with ``window`` calls in flight
    fan-out        one publisher and N subscribers, with ``window`` publications in flight; writes can be batched
    fan-out-paced  fan-out at ``rate`` publications a second, a rate so low that writes are not batched
    one-to-one     N pairs of users, with ``window`` pushes in flight in total
    rpc            one client calls another through the router, with ``window`` calls in flight
    connect        ``window`` workers open and drop sessions
    idle           N idle connections, to measure the memory used by each
    channels       publications to many channels with one subscriber each
    queue          N producer/consumer pairs on a durable queue, with ``window`` puts in flight in total;
                   counts acknowledged deliveries (Python generator only)
    durable        N publishers on channels with durable history, with ``window`` publications in flight in
                   total; compared with plain SQLite (see ``relay.bench.durable``)
    mixed          echo, fan-out-paced and one-to-one together, each with a third of the connections
"""

from __future__ import annotations

from typing import Final

import attrs

from relay.bench.load import Load

WORKLOADS: Final = {
    "echo": {"workload": "echo", "connections": 100, "window": 1, "payload": 553},
    "fan-out": {"workload": "fanout", "connections": 1000, "window": 20},
    "fan-out-paced": {"workload": "fanout", "connections": 1000, "rate": 20.0},
    "one-to-one": {"workload": "push", "connections": 200, "window": 50},
    "rpc": {"workload": "rpc", "connections": 1, "window": 64, "procedure": "bench.rpc"},
    "connect": {"workload": "connect", "window": 16},
    "idle": {"workload": "idle", "connections": 5000},
    "queue": {"workload": "queue", "connections": 1, "window": 2000, "payload": 200},
    "durable": {
        "workload": "store",
        "connections": 100,
        "window": 100,
        "payload": 200,
        "channels": 10,
        "channel": "durable.bench",
    },
    "channels": {"workload": "spread", "connections": 100, "window": 50, "channels": 1000},
}
"""Default parameters. The echo payload gives 581-byte frames, including the header, name and length."""

MIXED: Final = "mixed"
NAMES: Final = (*WORKLOADS, MIXED)
SPLIT: Final = ("echo", "fan-out-paced", "one-to-one")
MIXED_CONNECTIONS: Final = 300


def loads_for_workload(name: str, address: str, processes: int = 1, **options: object) -> list[Load]:
    """Return one ``Load`` per generator process. Values in ``options`` that are not None override the defaults.

    With several processes, the connections are divided among them and each process uses its own user and channel names.
    """
    overrides = {key: value for key, value in options.items() if value is not None}
    if name == MIXED:
        count = int(str(overrides.pop("connections", MIXED_CONNECTIONS))) // len(SPLIT)
        return [
            load
            for part in SPLIT
            for load in loads_for_workload(part, address, 1, connections=max(1, count), **overrides)
        ]
    base = Load(address=address, **{**WORKLOADS[name], **overrides})  # type: ignore[arg-type]  # a table of keywords
    if processes == 1:
        return [base]
    return [
        attrs.evolve(
            base,
            connections=max(1, base.connections // processes),
            rate=base.rate / processes,
            user=f"{base.user}{number}-",
            channel=f"{base.channel}{number}",
            procedure=base.procedure if base.workload == "echo" else f"{base.procedure}{number}",
        )
        for number in range(processes)
    ]
