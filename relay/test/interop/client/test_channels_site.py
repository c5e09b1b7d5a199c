"""Runs a Django site with Daphne and ``runworker`` in each deployment, and kills a cluster's nodes under it."""

import asyncio
import contextlib
import json

import httpx
from channels.exceptions import ChannelFull

from relay.channels import _connection, _layer, _router
from relay.test.support.fixtures.channel_layer import LayerTestCase, layer_test, node_settings, say
from relay.test.support.polling import TIMEOUT_S, until
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.redis_process import sharing

ROOMS = ("red", "green", "blue", "white")


async def read(browser):
    return json.loads(await browser.recv())


class SiteTests(LayerTestCase):
    def setUp(self):
        # A busy machine must not make the test's own calls give up.
        self.patch(_router, "REPLY_WAIT_S", TIMEOUT_S)
        self.patch(_layer, "REQUEST_TIMEOUT_S", TIMEOUT_S)
        self.patch(_connection, "REQUEST_TIMEOUT_S", TIMEOUT_S)

    async def assert_worker_answers(self, browser):
        await browser.send('"hello"')
        self.assertEqual(await read(browser), "HELLO")

    async def assert_site_works(self, host):
        browser, channel = await self.open_browser(host, "lobby")
        await self.assert_worker_answers(browser)

        async with httpx.AsyncClient(trust_env=False, timeout=TIMEOUT_S) as http:
            (await http.get(f"http://{host}/announce/lobby/news")).raise_for_status()
        self.assertEqual(await read(browser), "news")

        layer = self.create_layer(urls=self.urls[-1])
        await layer.group_discard("lobby", channel)
        await layer.group_send("lobby", say("for the lobby"))
        await layer.group_add("staff", channel)
        await layer.group_send("staff", say("for the staff"))
        self.assertEqual(await read(browser), "for the staff")

    @layer_test
    async def test_one_node(self):
        self.start_node()
        self.start_worker()
        await self.assert_site_works(self.start_daphne())

    @layer_test
    async def test_workers(self):
        self.start_node(workers=2)
        self.start_worker()
        await self.assert_site_works(self.start_daphne())

    @layer_test
    async def test_redis(self):
        _, nodes = self.stack.enter_context(sharing(2, node_settings() | {"store": {"kind": "redis"}}))
        self.urls = [node.tcp for node in nodes]
        self.start_worker()
        await self.assert_site_works(self.start_daphne(self.urls[:1]))

    @layer_test
    async def test_a_cluster_delivers_once_and_in_order_while_each_node_is_killed(self):
        nodes = self.stack.enter_context(cluster(3, **node_settings())).nodes.values()
        self.urls = [node.tcp for node in nodes]
        layer = self.create_layer()
        worker = self.start_worker()
        hosts = [self.start_daphne(self.urls[:1]), self.start_daphne()]
        await layer.group_send("lobby", say("the cluster is ready"))
        await self.assert_site_works(hosts[0])

        browsers = [(room, (await self.open_browser(host, room))[0]) for host in hosts for room in ROOMS]
        addressee, channel = await self.open_browser(hosts[1], "quiet")
        browsers.append((channel, addressee))
        confirmed = dict.fromkeys((*ROOMS, channel), 0)
        finished = asyncio.Event()
        self.patch(_router, "REPLY_WAIT_S", 1)  # A reply can be lost with its node.

        async def keep_sending(send, name):
            while not finished.is_set():
                with contextlib.suppress(ChannelFull):  # The addressee is still catching up.
                    await send(name, say(confirmed[name]))
                    confirmed[name] += 1
                await asyncio.sleep(0.01)

        async def wait_for_progress():
            before = dict(confirmed)
            await until(lambda: all(confirmed[name] > before[name] + 20 for name in confirmed), lambda: confirmed)

        async with asyncio.TaskGroup() as senders:
            for name in confirmed:
                senders.create_task(keep_sending(layer.group_send if name in ROOMS else layer.send, name))
            for node in nodes:
                await wait_for_progress()
                node.kill()
                if worker.running:
                    worker.kill()
                    self.start_worker()
                await wait_for_progress()
                await asyncio.to_thread(node.start)
            finished.set()

        for name, browser in browsers:
            self.assertEqual([await read(browser) for _ in range(confirmed[name])], list(range(confirmed[name])), name)
            await self.assert_worker_answers(browser)  # A duplicate would come before the answer.
