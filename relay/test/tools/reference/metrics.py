"""Generates the metrics reference by running every Prometheus collector.

A collector reads a running service, and some of those need a cluster or a broker. Each therefore gets a placeholder for
its service, which makes it declare all of its metric families, without samples.
"""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from prometheus_client import metrics_core
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

import relay
from relay.test.tools.reference.markdown import join, table

INTRODUCTION: Final = """\
# Metrics

Every Prometheus metric that a node can export at `/metrics`. Those of an optional feature appear only when it is in
use. [Monitoring](../deployment/monitoring.md) explains how to scrape them and what to alert on.

Labels are in braces. Names that end in `_total` are counters, and the others are gauges unless stated otherwise.
"""
SECTIONS: Final = {
    "Sessions and messages": ("relay_", "relay_queue_bytes"),
    "Queues": ("relay_queue",),
    "History and storage": ("relay_history", "relay_recoveries", "relay_last_value", "relay_store"),
    "Handlers, hooks and rooms": ("relay_handler", "relay_hook", "relay_room"),
    "Webhooks, brokers and external services": (
        "relay_webhook",
        "relay_bridge",
        "relay_bus",
        "relay_service",
        "relay_trace",
        "relay_log",
    ),
    "Cluster: Raft groups": ("relay_cluster_",),
    "Cluster: links and messages": ("relay_cluster_link", "relay_cluster_messages", "relay_cluster_sessions"),
    "Cluster: write-ahead log": ("relay_cluster_log",),
    "Peer-to-peer, tunnels, files and reverse proxy": (
        "relay_direct",
        "relay_turn",
        "relay_tunnel",
        "relay_files",
        "relay_proxy",
    ),
    "Process": ("process_", "python_", "relay_event_loop", "relay_gc", "relay_workers"),
}
"""The name prefixes of each section. The longest matching prefix wins."""


class Placeholder(int):
    """Stands in for any service: it is zero and empty, and so are its attributes, items and results."""

    def __getattr__(self, name: str) -> Placeholder:
        return self

    def __call__(self, *arguments: object) -> Placeholder:
        return self

    def __getitem__(self, key: object) -> Placeholder:
        return self

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __len__(self) -> int:
        return 0

    def __contains__(self, key: object) -> bool:
        return True


def _having(**attributes: object) -> Placeholder:
    placeholder = Placeholder()
    vars(placeholder).update(attributes)
    return placeholder


ARGUMENTS: Final[dict[str, list[dict[str, object]]]] = {
    "BrokerCollector": [{"kind": "bridge"}, {"kind": "bus"}],
    "ClusterCollector": [{"log": _having(sync_times=_having(buckets=lambda: [("+Inf", 0)]))}],
    "SpanCollector": [{"tracing": _having(counts=lambda: (0, 0))}],
    "TunnelCollector": [{"describe": lambda: [Placeholder()]}],
}
"""The constructor arguments for which a plain placeholder is not enough, for each instance that a node creates."""


def families() -> dict[str, Metric]:
    """Return every metric family by its name in the exposition format."""
    found: dict[str, Metric] = {}
    package = Path(relay.__file__).parent
    paths = [path for path in sorted(package.rglob("*.py")) if path.relative_to(package).parts[0] != "test"]
    for path in paths:
        source = path.read_text("utf-8")
        if "MetricFamily" in source:
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            for each in (*_declared(source), *_collected(module)):
                found[each.name + "_total" * (each.type == "counter")] = each
    return found


def _collected(module: str) -> Iterator[Metric]:
    """Yield the families of the collectors that a module defines."""
    for name, kind in inspect.getmembers(importlib.import_module(module), inspect.isclass):
        if kind.__module__ == module and Collector in kind.__mro__:
            placeholders = dict.fromkeys(inspect.signature(kind).parameters, Placeholder())
            for arguments in ARGUMENTS.get(name, [{}]):
                yield from kind(**placeholders | arguments).collect()


def _declared(source: str) -> Iterator[Metric]:
    """Yield the families that are declared with a literal name, which finds those created outside a collector."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Name(id=kind), args=[ast.Constant(value=name), ast.Constant(value=text), *_]):
                if kind.endswith("MetricFamily"):
                    labels = [ast.literal_eval(each.value) for each in node.keywords if each.arg == "labels"]
                    yield getattr(metrics_core, kind)(name, text, labels=labels[0] if labels else [])


def _format_row(name: str, family: Metric) -> tuple[str, str]:
    labels = ", ".join(vars(family)["_labelnames"])
    series = f"`{name}{{{labels}}}`" if labels else f"`{name}`"
    implied_type = "counter" if name.endswith("_total") else "gauge"
    if family.type != implied_type:
        series += f" ({family.type})"
    return series, family.documentation


def page() -> str:
    rows: dict[str, list[tuple[str, ...]]] = {title: [] for title in SECTIONS}
    prefixes = {prefix: title for title, group in SECTIONS.items() for prefix in group}
    for name, family in sorted(families().items()):
        title = prefixes[max(filter(name.startswith, prefixes), key=len)]
        rows[title].append(_format_row(name, family))
    head = ("Metric", "Description")
    return join(INTRODUCTION, *(join(f"## {title}", table(head, each)) for title, each in rows.items()))
