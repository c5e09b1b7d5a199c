"""Measures the operations on many items or bytes, small and large, beside another revision and other servers.

    bin/compile bench/bulk.py REVISION [--only ROW…] [--rounds 3]

A cost is the processor time of the servers, without PostgreSQL's, or that of the JavaScript client. For a test with a
fresh node, it is the elapsed time. A ratio above 1 means that this checkout is cheaper. NATS reads the same number of
values of the same size, with a watch.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import subprocess
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import beside
import features
import fresh_nodes
import last_values
from bulk_rows import Row, Side, measure, run_client, start
from last_values import BODY, LOAD_S_MAX, ROOT, put_all
from peers import BUILD

from relay.backend import Backend, Outbox
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess

VALUE: Final = json.loads(BODY)
PUBLICATIONS: Final = 2000
PATTERNS: Final = [".".join(parts) for parts in itertools.product(["plain"], "a*", "b*", "c*", ["*.*", "**"])]
"""Each matches all values, but has a log of its own."""
CONVERT_BYTES: Final = """
    const form = await import(process.argv[1]), bytes = new Uint8Array(+process.argv[2]).map((_, index) => index);
    const convert = () => form.valueOf(form.decodeMessage(form.encodeMessage({kind: "push", ...form.bodyOf(bytes)})));
    const count = Math.ceil(1e7 / (bytes.length + 1000)), before = (convert(), process.cpuUsage());
    for (let number = 0; number < count; number++) convert();
    const { user, system } = process.cpuUsage(before);
    console.log((user + system) / count);
"""


async def drain_outbox(kinds: str, stack: AsyncExitStack, source: Path, count: int, on: str = "single") -> Side:
    """Write rows of ``kinds`` in turn into one partition: j or m for a job, v for a last value, h for a history."""
    postgres = stack.enter_context(closing(PostgresProcess())).start()
    connection = stack.enter_context(postgres.connect())
    outbox = Outbox(connection)
    outbox.create_table()
    bridge = {"kind": "postgres", "dsn": postgres.dsn, "sources": [{"name": "app", "topic": "relay_outbox"}]}
    deployment, _ = start(stack, source, on, bridges=[bridge])
    writers = {
        "j": lambda number: outbox.enqueue("jobs", VALUE),
        "m": lambda number: outbox.enqueue("mail", VALUE),
        "v": lambda number: outbox.publish(f"plain.{number}", VALUE, retained=True),
        "h": lambda number: outbox.publish("durable.news", VALUE),
    }

    async def drain() -> None:
        with connection.transaction():
            for number in range(count):
                writers[kinds[number % len(kinds)]](number)
        wait_until(lambda: not connection.execute("SELECT FROM relay_outbox LIMIT 1").rowcount, timeout_s=300)

    return deployment, drain


def records(size: int) -> bytes:
    return json.dumps([{"id": number, "name": "x" * 70} for number in range(size // 92)]).encode()


def publish_all(backend: Backend, names: list[str], value: object, **options: object) -> None:
    for some in itertools.batched(names, 50, strict=False):
        backend.request("batch", steps=[{"publish": {"channel": name, "body": value, **options}} for name in some])


async def read_history(over_http: bool, on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    history = {"kind": "durable", "messages_max": PUBLICATIONS, "bytes_max": 0}  # The revisions' defaults differ.
    deployment, backend = start(stack, source, on, channels=[{"pattern": "**", "history": history}])
    publish_all(backend, ["durable.news"] * PUBLICATIONS, json.loads(records(size)))

    async def read_pages() -> None:
        page = {"next": 0}
        while "next" in page:
            page = backend.request("channel.history", channel="durable.news", after=page["next"], limit=1000)
            assert page["first"] == 1

    code = f"assert len((await client.history('durable.news', limit={PUBLICATIONS})).events) == {PUBLICATIONS}"
    return deployment, read_pages if over_http else partial(run_client, source, deployment, code, on)


async def read_values(how: str, on: str, stack: AsyncExitStack, source: Path, count: int) -> Side:
    deployment, backend = start(stack, source, on)
    publish_all(backend, [f"plain.a.b.c.{number % 2}.{number}" for number in range(count)], VALUE, retained=True)
    patterns = itertools.cycle(PATTERNS if how == "first view" else PATTERNS[:1])

    async def read_halves() -> None:
        code = f"await asyncio.gather(*(client.last_values('plain.a.b.c.%d.*' % n, limit={count}) for n in (0, 1)))"
        await run_client(source, deployment, code, on)

    async def read_list() -> None:
        after = ""
        while after := backend.request("retained.list", after=after, limit=1000).get("next"):
            pass

    async def view() -> None:
        code = f"assert len(await client.last_values_view({next(patterns)!r}, timeout_s={LOAD_S_MAX})) == {count}"
        await run_client(source, deployment, code, on)

    return deployment, {"halves": read_halves, "list": read_list}.get(how, view)


async def enqueue(on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    """Send jobs in batches of ``size``. The other revision gets a request for each."""
    deployment, backend = start(stack, source, on)

    async def send() -> None:
        batch = backend.batch()
        for number in range(1, PUBLICATIONS + 1):
            (batch if source == ROOT else backend).enqueue("jobs", VALUE)
            if source == ROOT and number % size == 0:
                backend.send(batch)

    return deployment, send


async def watch(stack: AsyncExitStack, count: int, body: bytes) -> Side:
    nats = stack.enter_context(last_values.start_nats())
    writer = await last_values.connect_to_nats(stack, nats)
    await put_all(partial(writer.put, value=body), [f"plain.{number}" for number in range(count)])
    return nats, partial(last_values.once, last_values.load_watch, nats, count)


def outbox_row(kinds: str, on: str = "single") -> Row:
    return Row(partial(drain_outbox, kinds, on=on), "rows", (100, 2000))


def history_row(over_http: bool, on: str = "single") -> Row:
    peers = {"NATS": lambda stack, size: watch(stack, PUBLICATIONS, records(size))}
    return Row(partial(read_history, over_http, on), "bytes", (100, 10_000), PUBLICATIONS, peers)


def values_row(how: str, on: str = "single", count_max: int = 100_000) -> Row:
    return Row(partial(read_values, how, on), "values", (1000, count_max), peers={"NATS": partial(watch, body=BODY)})


def batch_row(on: str = "single") -> Row:
    return Row(partial(enqueue, on), "jobs at once", (10, 500), PUBLICATIONS)


ROWS: Final = {
    "outbox-jobs": outbox_row("j"),
    "outbox-jobs-workers": outbox_row("j", "workers"),
    "outbox-jobs-cluster": outbox_row("j", "cluster"),
    "outbox-queues": outbox_row("jm"),
    "outbox-values": outbox_row("v"),
    "outbox-values-cluster": outbox_row("v", "cluster"),
    "outbox-alternating": outbox_row("hj"),
    "history": history_row(over_http=False),
    "history-tls": history_row(over_http=False, on="tls"),
    "history-workers": history_row(over_http=False, on="workers"),
    "history-cluster": history_row(over_http=False, on="cluster"),
    "history-http": history_row(over_http=True),
    "two-readers": values_row("halves"),
    "two-readers-cluster": values_row("halves", "cluster"),
    "retained-list": values_row("list"),
    "later-view": values_row("later view"),
    "later-view-tls": values_row("later view", "tls"),
    "later-view-workers": values_row("later view", "workers"),
    "later-view-cluster": values_row("later view", "cluster"),
    "first-view-redis": values_row("first view", "redis", 50_000),
    "batch": batch_row(),
    "batch-workers": batch_row("workers"),
    "batch-cluster": batch_row("cluster"),
    **features.ROWS,
}


def measure_javascript(sources: dict[str, Path]) -> None:
    for size in (100, 700_000):
        print(f"javascript, {size} bytes")
        costs_us = []
        for name, source in sources.items():
            module = source / "relay/client/browser/relay-form.js"
            command = ["node", "--input-type=module", "-e", CONVERT_BYTES, module.as_uri(), str(size)]
            costs_us.append(float(subprocess.check_output(command)))
            print(f"  {name:16} {costs_us[-1]:9.1f} µs  ({costs_us[-1] / costs_us[0]:.2f})", flush=True)


OTHER_ROWS: Final = {"javascript": measure_javascript, "fresh-nodes": fresh_nodes.measure}
"""The rows that measure something other than servers."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("revision")
    parser.add_argument("--only", nargs="+", choices=[*ROWS, *OTHER_ROWS], default=[*ROWS, *OTHER_ROWS])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    revision, folder = beside.sources(options.revision, BUILD)
    sources = {"this checkout": ROOT, revision: folder}
    for row in options.only:
        if row in OTHER_ROWS:
            OTHER_ROWS[row](sources)
        else:
            asyncio.run(measure(row, ROWS[row], sources, options.rounds))


if __name__ == "__main__":
    main()
