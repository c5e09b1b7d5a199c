"""The targets for the plain case of ``bench/compare``, and the tables that show whether they are met."""

# ruff: noqa: RUF001 - the tables use typographic symbols

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator

import report

from relay.bench.load import Result
from relay.bench.measurement import Measurement

Figures = dict[str, dict[str, list[Result]]]
"""The result of each round, by row and server."""
Durable = tuple[Measurement, Measurement]
"""The comparisons with bare SQLite for many publishers and for one."""

AHEAD = (
    ("fan-out, TCP", "fan-out", "relay", "nats", 1.4, 1.8),
    ("fan-out, WebSocket", "fan-out", "relay-ws", "nats", 1.4, 1.8),
    ("one-to-one, TCP", "one-to-one", "relay", "nats", 1.3, 1.6),
    ("one-to-one, WebSocket", "one-to-one", "relay-ws", "nats", 1.0, 1.3),
    ("calls through the router, TCP", "rpc", "relay", "nats", 1.2, 1.5),
    ("calls through the router, WebSocket", "rpc", "relay-ws", "nats", 0.8, 1.1),
    ("call to a handler", "echo", "relay", "bare", 0.8, 0.9),
    ("durable publication", "stored", "relay", "jetstream", 0.7, 1.0),
)
"""Each entry has a title, row, server and baseline, and the required and desired ratio of messages per CPU second."""
DURABLE_PER_S = (60_000, 100_000)
IDLE_KIB = (4.2, 3.0)
BASES = {"nats": "nats-server", "bare": "a bare echo", "jetstream": "JetStream"}

FURTHER = (
    ("fan-out, MQTT, against mosquitto", "fan-out", "relay-mqtt", "mosquitto", 5.0),
    ("one-to-one, MQTT, against mosquitto", "one-to-one", "relay-mqtt", "mosquitto", 0.65),
    ("fan-out, Centrifuge, against centrifugo", "fan-out", "relay-centrifuge", "centrifugo", 1.0),
    ("fan-out, WAMP, against crossbar", "fan-out", "relay-wamp", "crossbar", 10.0),
    ("fan-out, WAMP over WebSocket, against crossbar", "fan-out", "relay-wamp-ws", "crossbar-ws", 5.0),
    ("calls through the router against crossbar", "rpc", "relay", "crossbar", 8.0),
    ("calls, WAMP over RawSocket, against crossbar", "rpc", "relay-wamp", "crossbar", 8.0),
    ("calls, WAMP over WebSocket, against crossbar", "rpc", "relay-wamp-ws", "crossbar-ws", 5.0),
    ("sessions accepted with a JWT against Autobahn's handshake", "sessions", "relay-jwt", "autobahn", 0.8),
)
"""Like ``AHEAD``, but without a desired ratio. These are also judged by wall-clock rate."""


def short(value: float) -> str:
    """Format a number with three significant digits, or with four and a "k" if it is in the thousands."""
    if value >= 999.5:
        return f"{value / 1000:.4g} k"
    return f"{value:.3g}"


def middle(values: list[float]) -> str:
    """Format the median and range of ``values``."""
    return f"{short(statistics.median(values))} ({short(min(values))}–{short(max(values))})"


def ratios(results: list[Result], base: list[Result], value: Callable[[Result], float]) -> list[float]:
    """Return ``value`` of each round, divided by that of ``base`` in the same round."""
    return [value(mine) / value(theirs) for mine, theirs in zip(results, base, strict=False) if value(theirs)]


def rate(result: Result) -> float:
    """Return the wall-clock rate."""
    return result.rate


def per_core(result: Result) -> float:
    """Return the deliveries per CPU second, which is the rate that the server would reach on a dedicated core."""
    return 1e6 / result.cpu_us if result.cpu_us else 0.0


def p(name: str) -> Callable[[Result], float]:
    """Return a function that reads the latency percentile ``name`` from a result."""
    return lambda result: result.latency_us[name]


def judged(values: list[float], must: float, aim: float) -> str:
    """Return the verdict on the median. If ``aim`` is below ``must``, lower values are better."""
    sign = 1 if aim > must else -1
    value = sign * statistics.median(values)
    return "met, and the aim" if value >= sign * aim else "met" if value >= sign * must else "missed"


def ahead(figures: Figures, memory: dict[str, list[float]]) -> str:
    """Return the table of targets for relay's own protocol, marking those that were not measured."""
    lines = []

    def line(what: str, values: list[float], unit: str, must: float, aim: float) -> None:
        found = (f"{middle(values)} {unit}", judged(values, must, aim)) if values else ("not measured", "–")
        lines.append((what, found[0], short(must), short(aim), found[1]))

    for what, row, name, base, must, aim in AHEAD:
        mine, theirs = (figures.get(row, {}).get(each, []) for each in (name, base))
        line(f"{what}, to {BASES[base]}", ratios(mine, theirs, per_core), "×", must, aim)
    stored = figures.get("stored", {}).get("relay", [])
    line("durable publications", [per_core(each) for each in stored], "a second", *DURABLE_PER_S)
    line("idle WebSocket session", [each / 1024 for each in memory.get("relay", [])], "KiB", *IDLE_KIB)
    return report.table(("for a second of processor time", "measured", "must", "aim", ""), lines)


def verdict(wall: float, cpu: float, target: float) -> str:
    """Return the verdict on a target by both wall-clock time and CPU time."""
    if wall >= target and cpu >= target:
        return "met"
    if cpu >= target:
        return "met by processor time, missed by wall clock"
    return "met by wall clock, missed by processor time" if wall >= target else "missed"


def further(
    figures: Figures, memory: dict[str, list[float]], start: list[float], stored: Durable | None
) -> Iterator[tuple[str, str, str, str]]:
    """Yield the title, target, measurement and verdict for each of the other targets that was measured."""
    for what, row, name, base, target in FURTHER:
        mine, theirs = (figures.get(row, {}).get(each) for each in (name, base))
        if mine and theirs:
            wall, cpu = ratios(mine, theirs, rate), ratios(mine, theirs, per_core)
            measured = f"rate {middle(wall)} ×, per CPU second {middle(cpu)} ×"
            yield what, f"{target} ×", measured, verdict(statistics.median(wall), statistics.median(cpu), target)
    paced, latency = figures.get("paced", {}), figures.get("latency", {})
    relay, bare = latency.get("relay", []), latency.get("bare", [])
    at_most = (
        (
            "paced fan-out, CPU of a delivery against nats-server's",
            0.75,
            "×",
            ratios(paced.get("nats", []), paced.get("relay", []), per_core),
        ),
        (
            "calls through the router, p99",
            5,
            "ms",
            [each.latency_us["p99"] / 1000 for each in figures.get("rpc", {}).get("relay", [])],
        ),
        ("one way at 1000/s, p50 against a bare echo", 2.0, "×", ratios(relay, bare, p("p50"))),
        ("one way at 1000/s, p99 against a bare echo", 3.0, "×", ratios(relay, bare, p("p99"))),
        ("memory of an idle Centrifuge client", 6, "KiB", [each / 1024 for each in memory.get("relay-centrifuge", [])]),
        ("start to the first accepted connection", 1.0, "s", start),
    )
    for what, most, unit, values in at_most:
        if values:
            met = statistics.median(values) <= most
            yield what, f"{most} {unit}", f"{middle(values)} {unit}", "met" if met else "missed"
    if stored is not None:
        many, one = stored
        kept = many.beside
        yield (
            "durable publish against SQLite's group commit at the same batch size",
            "0.6 ×",
            f"{middle(kept['ratios'])} ×: {middle(kept['rates'])} and {middle(kept['bare_rates'])} a second in commits "
            f"of {middle(kept['batches'])}",
            "met" if many.met else "missed",
        )
        yield (
            "durable publish, one publisher, p50 against a bare commit",
            "1.5 ×",
            f"{middle(one.beside['ratios'])} ×",
            "met" if one.met else "missed",
        )
