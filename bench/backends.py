"""Compares how much ``AsyncBackend`` and ``Backend`` in threads publish per second of the caller's processor time.

    bin/compile bench/backends.py [--libraries]

Each case keeps 100 requests in flight to one node, whose own time is not counted. The cases take turns, and each ratio
is to ``Backend`` in the same round. ``--libraries`` adds bare posts with the HTTP libraries that could serve
``AsyncBackend``.
"""

import argparse
import asyncio
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import httpx2

from relay.testing import RelayServer

IN_FLIGHT = 100
REQUESTS_EACH = 30
ROUNDS = 5
CHANNEL = "orders"
VALUE = {"order": 17, "status": "shipped"}


async def keep_in_flight(publish):
    async def repeat():
        for _ in range(REQUESTS_EACH):
            await publish()

    await asyncio.gather(*(repeat() for _ in range(IN_FLIGHT)))


async def backend_in_threads(server):
    def repeat(number):
        for _ in range(REQUESTS_EACH):
            server.backend.publish(CHANNEL, VALUE)

    with server.backend, ThreadPoolExecutor(IN_FLIGHT) as threads:
        list(threads.map(repeat, range(IN_FLIGHT)))


async def backend_through_to_thread(server):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(IN_FLIGHT))
    with server.backend:
        await keep_in_flight(lambda: asyncio.to_thread(server.backend.publish, CHANNEL, VALUE))


async def async_backend(server):
    await keep_in_flight(lambda: server.async_backend.publish(CHANNEL, VALUE))


async def bare_aiohttp(server):
    async def publish():
        async with session.post("/api/v1/publish", json={"channel": CHANNEL, "body": VALUE}) as response:
            response.raise_for_status()
            await response.read()

    async with aiohttp.ClientSession(server.http_url, headers={"Authorization": f"Bearer {server.api_key}"}) as session:
        await keep_in_flight(publish)


async def bare_httpx2(server):
    async def publish():
        response = await client.post("/api/v1/publish", json={"channel": CHANNEL, "body": VALUE})
        response.raise_for_status()

    async with httpx2.AsyncClient(
        base_url=server.http_url,
        headers={"Authorization": f"Bearer {server.api_key}"},
        limits=httpx2.Limits(max_keepalive_connections=IN_FLIGHT),
        timeout=60,
        trust_env=False,
    ) as client:
        await keep_in_flight(publish)


def measure(case, server):
    """Return the publications per second of this process's processor time."""
    started_s = time.process_time()
    asyncio.run(case(server))
    return IN_FLIGHT * REQUESTS_EACH / (time.process_time() - started_s)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--libraries", action="store_true", help="also measure aiohttp and httpx2 alone")
    cases = [backend_in_threads, backend_through_to_thread, async_backend]
    if parser.parse_args().libraries:
        cases += [bare_aiohttp, bare_httpx2]

    with RelayServer({"log": {"level": "warn"}}) as server:
        rounds = [{case: measure(case, server) for case in cases} for _ in range(ROUNDS)]

    print(f"{'':26} per CPU second  ratio (median of {ROUNDS} rounds, and range)")
    for case in cases:
        rate = statistics.median(rates[case] for rates in rounds)
        ratios = [rates[case] / rates[backend_in_threads] for rates in rounds]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{case.__name__:26} {rate:14,.0f}  {statistics.median(ratios):.2f} ({spread})")


if __name__ == "__main__":
    main()
