"""Runs handlers that use httpx, asyncpg, ``asyncio.timeout`` and ``TaskGroup`` in a node, and cancels each call."""

import asyncio
import atexit
import functools
import shutil

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import DeadlineExceeded
from relay.test.support.paths import TESTS
from relay.test.support.polling import until
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.postgres_process import PostgresProcess

LONG_S = 600


@functools.cache
def shared_servers():
    postgres = PostgresProcess()
    atexit.register(postgres.close)
    postgres.start()
    settings = {"handlers": {"plugins": ["libraries:Libraries"]}, "plugin_settings": {"lib": {"dsn": postgres.dsn}}}
    node = NodeProcess(settings)
    atexit.register(node.close)
    shutil.copy(TESTS / "interop" / "peers" / "asyncio_plugin.py", node.folder / "libraries.py")
    node.start()
    node.wait_until(lambda: "the libraries are ready" in node.log)
    return node, postgres


class Website:
    """Answers ``/fast`` at once, and leaves any other request open until its client closes the connection."""

    def __init__(self):
        self.open_requests = 0

    async def serve(self, reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if head.startswith(b"GET /fast "):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\npage")
        else:
            self.open_requests += 1
            await reader.read()
            self.open_requests -= 1
        writer.close()


def with_client(test):
    """Run a coroutine test with ``self.client`` connected, and ``self.website`` listening at ``self.url``."""

    @functools.wraps(test)
    def run(self):
        async def scenario():
            self.website = Website()
            async with (
                await asyncio.start_server(self.website.serve, "127.0.0.1") as server,
                await connect(self.node.tcp) as self.client,
            ):
                self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
                await test(self)

        asyncio.run(scenario())
        self.assertNotIn("Traceback", self.node.log)

    del run.__wrapped__  # Otherwise trial would take it for a coroutine function.
    return run


class LibraryTests(SynchronousTestCase):
    def setUp(self):
        self.node, self.postgres = shared_servers()

    def running_queries(self):
        with self.postgres.connect() as connection:
            return connection.execute("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").fetchone()[
                0
            ]

    def in_progress(self):
        return self.website.open_requests, self.running_queries()

    async def call(self, name, **arguments):
        return (await self.client.call(f"work.{name}", arguments, timeout_s=LONG_S)).value

    async def assert_cancellation_ends(self, in_progress, name, **arguments):
        """Cancel a call once it has this many requests and queries in progress, and see all of them end."""
        calling = asyncio.create_task(self.call(name, **arguments))
        await until(lambda: self.in_progress() == in_progress)
        calling.cancel()
        await until(lambda: self.in_progress() == (0, 0))

    @with_client
    async def test_httpx(self):
        self.assertEqual(await self.call("fetch", url=f"{self.url}/fast", within_s=None), "page")

    @with_client
    async def test_caller_cancels_httpx(self):
        await self.assert_cancellation_ends((1, 0), "fetch", url=self.url, within_s=None)

    @with_client
    async def test_asyncpg(self):
        self.assertEqual(await self.call("query", sleep_s=0, result=7), 7)

    @with_client
    async def test_caller_cancels_asyncpg_and_the_connection_stays_usable(self):
        await self.assert_cancellation_ends((0, 1), "query", sleep_s=LONG_S, result=7)
        self.assertEqual(await self.call("query", sleep_s=0, result=8), 8)

    @with_client
    async def test_timeout_expires(self):
        self.assertEqual(await self.call("fetch", url=self.url, within_s=0.2), "too slow")

    @with_client
    async def test_caller_cancels_within_a_timeout(self):
        await self.assert_cancellation_ends((1, 0), "fetch", url=self.url, within_s=LONG_S)

    @with_client
    async def test_task_group_mixes_libraries_with_relays_client(self):
        self.assertEqual(await self.call("all", url=f"{self.url}/fast", sleep_s=0), ["page", 1, 2])

    @with_client
    async def test_caller_cancels_a_task_group(self):
        await self.assert_cancellation_ends((1, 1), "all", url=self.url, sleep_s=LONG_S)

    @with_client
    async def test_callers_deadline_cancels_a_task_group(self):
        with self.assertRaises(DeadlineExceeded):
            await self.client.call("work.all", {"url": self.url, "sleep_s": LONG_S}, timeout_s=1)
        await until(lambda: self.in_progress() == (0, 0))

    @with_client
    async def test_callers_departure_cancels_a_task_group(self):
        calling = asyncio.create_task(self.call("all", url=self.url, sleep_s=LONG_S))
        await until(lambda: self.in_progress() == (1, 1))
        await self.client.close()
        await until(lambda: self.in_progress() == (0, 0))
        await asyncio.gather(calling, return_exceptions=True)
