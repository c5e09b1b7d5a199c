"""The rows of ``bulk.py`` that list and delete realms. ``tenants.py`` measures the jobs of many tenants."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bulk_rows import Row, Side, Supply, start
from deployments import API_KEY, API_KEYS, Deployment
from features_sessions import LIMITS, connect_members
from last_values import BODY, LOAD_S_MAX, Round

from relay.backend import Backend

DELETIONS: Final = 10
FILLING_THREADS: Final = 16
KINDS: Final = ("jobs", "queues", "histories", "values")


def start_for_tenants(stack: AsyncExitStack, source: Path, on: str) -> tuple[Deployment, Backend]:
    auth = {"anonymous": {"permissions": {"publish": ["nobody"]}, "any_realm": True}}
    keys = [key | {"role": "admin", "realm": "*"} for key in API_KEYS]
    deployment, _ = start(stack, source, on, limits=LIMITS, auth=auth, api={"keys": keys})
    return deployment, Backend(deployment.servers[0].addresses["http"], api_key=API_KEY, timeout_s=5 * LOAD_S_MAX)


def fill(backend: Backend, count: int, kinds: tuple[str, ...] = KINDS) -> None:
    """Give a realm ``count`` items of each of these kinds."""
    batch = backend.batch()
    for number in range(count):
        if "jobs" in kinds:
            batch.enqueue("jobs", BODY)
        if "queues" in kinds:
            batch.enqueue(f"jobs.{number}", BODY)
        if "histories" in kinds:
            batch.publish(f"durable.{number}", BODY)
        if "values" in kinds:
            batch.publish(f"plain.{number}", BODY, retained=True)
    backend.send(batch)


def add_tenants(backend: Backend, count: int) -> None:
    with ThreadPoolExecutor(FILLING_THREADS) as pool:
        list(pool.map(lambda number: fill(backend.realm(f"tenant-{number}"), 1), range(count)))


def list_all(backend: Backend, subject: str, count: int, **filters: str) -> None:
    """Read all pages of ``count`` rows. The ``filters`` leave out the session that watches for stalls."""
    page = {"next": ""}
    while True:
        page = backend.request(f"{subject}.list", after=page["next"], **filters)
        count -= len(page[f"{subject}s"])
        if not page.get("next"):
            break
    assert count == 0, count


def delete(backend: Backend, realms: list[str]) -> None:
    for realm in realms:
        reply = backend.realm(realm).request("realm.delete", confirm=realm)
        assert not reply.get("was_empty") and not reply.get("missing"), reply


async def list_realms(on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, backend = start_for_tenants(stack, source, on)
    add_tenants(backend, size)
    return deployment, partial(asyncio.to_thread, list_all, backend, "realm", size, search="tenant")


async def list_large_realm(stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, backend = start_for_tenants(stack, source, "single")
    fill(backend.realm("large"), size // len(KINDS))
    return deployment, partial(asyncio.to_thread, list_all, backend, "realm", 1, search="large")


async def list_sessions(stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, backend = start_for_tenants(stack, source, "single")
    for number in range(size):
        await connect_members(stack, deployment, ["ann"], realm=f"tenant-{number}")
    return deployment, partial(asyncio.to_thread, list_all, backend.realm("*"), "session", size, user="ann")


def supply_deletions(backend: Backend, realm_count: int, fill_realm: Callable[[Backend], None]) -> Supply:
    names = (f"former-{number}" for number in itertools.count())

    async def add_realms() -> Round:
        realms = list(itertools.islice(names, realm_count))
        for realm in realms:
            fill_realm(backend.realm(realm))
        return partial(asyncio.to_thread, delete, backend, realms)

    return Supply(add_realms)


async def delete_small_realms(on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, backend = start_for_tenants(stack, source, on)
    add_tenants(backend, size)
    return deployment, supply_deletions(backend, DELETIONS, partial(fill, count=1))


async def delete_large_realm(kind: str, on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    deployment, backend = start_for_tenants(stack, source, on)
    return deployment, supply_deletions(backend, 1, partial(fill, count=size, kinds=(kind,)))


def list_row(on: str) -> Row:
    return Row(partial(list_realms, on), "realms", (10, 2000), is_new=True)


def delete_row(on: str) -> Row:
    return Row(partial(delete_small_realms, on), "realms", (10, 2000), DELETIONS, is_new=True)


def large_realm_row(kind: str, on: str = "single", sizes: tuple[int, int] = (200, 2000)) -> Row:
    return Row(partial(delete_large_realm, kind, on), kind, sizes, is_new=True)


ROWS: Final = {
    "realm-list": list_row("single"),
    "realm-list-cluster": list_row("cluster"),
    "realm-list-redis": list_row("redis"),
    "realm-list-large": Row(list_large_realm, "items", (1000, 40_000), is_new=True),
    "sessions-of-all-realms": Row(list_sessions, "realms", (10, 2000), is_new=True),
    "realm-delete": delete_row("single"),
    "realm-delete-redis": delete_row("redis"),
    "realm-delete-jobs": large_realm_row("jobs", sizes=(1000, 20_000)),
    "realm-delete-queues": large_realm_row("queues"),
    "realm-delete-queues-cluster": large_realm_row("queues", "cluster", (100, 1000)),
    "realm-delete-histories": large_realm_row("histories"),
    "realm-delete-values": large_realm_row("values"),
}
