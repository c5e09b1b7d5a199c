"""Puts the views of a Go program and of a page in Chromium through faults, side by side.

The tests see only what the views pass to their callbacks. Each test is one story, because starting the nodes and the
browser takes most of the time.
"""

import asyncio
import json
import signal
from collections import Counter
from functools import partial
from types import SimpleNamespace

from relay import errors
from relay.client.background import background_loop
from relay.test.interop.client.behaviour.driver_process import CURRENT_SOURCES, HERE, build_go_program
from relay.test.interop.client.behaviour.harness import SECRET, sign
from relay.test.support.doubts import DoubtCase, Program, node_down, sample_with
from relay.test.support.faults.lossy_tcp_proxy import Balancer
from relay.test.support.polling import until, when_available
from relay.test.support.requirements import require
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.redis_process import RedisProcess

PATTERN = "sensors.*"
MORE_THAN_A_PAGE = {f"s{number}": 0 for number in range(1100)}


def by_channel(values):
    return {f"sensors.{name}": value for name, value in values.items()}


async def retain(client, values, **options):
    """Publish last values. An empty body removes one."""
    publish = partial(client.publish, flags=["retained"], **options)
    publications = [partial(publish, channel, value) for channel, value in by_channel(values).items()]
    await asyncio.gather(*(when_available(publication, may_repeat=True) for publication in publications))


class Viewer:
    """The output of ``viewer.go`` or ``viewer.mjs``."""

    def __init__(self, name, source):
        self.name = name
        self._source = source

    @property
    def states(self):
        *complete_lines, _ = self._source.log.split("\n")
        return [json.loads(line) for line in complete_lines]

    async def until_shown(self, expected):
        def has_arrived():
            return any(expected.items() <= state.items() for state in self.states[-1:])

        def describe():
            return f"{str(expected)[-300:]} in {self.name}, whose output ends with {self._source.log[-1000:]}"

        await until(has_arrived, describe, interval_s=0.05)


class ViewCase(DoubtCase):
    def setUp(self):
        require("chromium")
        self.go_program = build_go_program("viewer.go", CURRENT_SOURCES)

    def start(self, server):
        self.addCleanup(server.close)
        server.start()
        return server

    def start_viewers(self, target, pattern=PATTERN, login="", site=None):
        """Connect both viewers to a node or network. The page is loaded from there too, or else from ``site``."""
        arguments = [target.websocket, pattern, login]
        code = (HERE / "viewer.mjs").read_text("utf-8") + f"await watch(...{json.dumps(arguments)});"
        page = self.open_page(code, site or target)
        program = self.start(Program([self.go_program, *arguments], inherited()))
        self.viewers = [Viewer("the page", page), Viewer("Go", program)]

    async def until_shown(self, values, is_current=True, error=0):
        for viewer in self.viewers:
            await viewer.until_shown({"values": by_channel(values), "current": is_current, "error": error})

    def assert_last_reported(self, *names):
        for viewer in self.viewers:
            self.assertCountEqual(viewer.states[-1]["channels"], by_channel(dict.fromkeys(names)), viewer.name)

    def assert_reason(self, text):
        for viewer in self.viewers:
            self.assertIn(text, viewer.states[-1]["reason"], viewer.name)


class FaultTests(ViewCase):
    async def test_one_node(self):
        node = self.start(NodeProcess())
        network = self.network_to(node)
        writer = await self.connect(node)
        await retain(writer, {"kept": 1, "replaced": 1, "removed": 1})
        self.start_viewers(network)
        await self.until_shown({"kept": 1, "replaced": 1, "removed": 1})
        self.assert_last_reported("kept", "replaced", "removed")

        await retain(writer, {"expiring": 1})
        await self.until_shown({"kept": 1, "replaced": 1, "removed": 1, "expiring": 1})
        await retain(writer, {"expiring": 2}, ttl_ms=200)
        await self.until_shown({"kept": 1, "replaced": 1, "removed": 1})
        self.assert_last_reported("expiring")

        with network.silent():
            await retain(writer, {"replaced": 2})
            await self.until_shown({"kept": 1, "replaced": 1, "removed": 1}, is_current=False)
        await self.until_shown({"kept": 1, "replaced": 2, "removed": 1})

        with network.silent():
            await retain(writer, {"replaced": 3, "removed": b""})
            with node_down(node):
                pass
        await self.until_shown({"kept": 1, "replaced": 3})
        self.assert_last_reported("replaced", "removed")

        await retain(writer, MORE_THAN_A_PAGE)
        await self.until_shown({"kept": 1, "replaced": 3} | MORE_THAN_A_PAGE)
        with node_down(node, signal.SIGTERM):
            await self.until_shown({"kept": 1, "replaced": 3} | MORE_THAN_A_PAGE, is_current=False)
            self.assert_reason("not connected")
        await self.until_shown({"kept": 1, "replaced": 3} | MORE_THAN_A_PAGE)
        self.assert_last_reported()

    async def test_cluster(self):
        nodes = self.enterContext(cluster()).nodes
        balancer = Balancer(lambda: [nodes[3].web, nodes[2].web])
        background_loop().wait(balancer.start())
        self.addCleanup(lambda: background_loop().wait(balancer.stop()))
        writer = await self.connect(nodes[1])
        await retain(writer, {"replaced": 1, "removed": 1})
        self.start_viewers(self.network_to(SimpleNamespace(web=balancer.port, stream=nodes[3].stream)))
        await self.until_shown({"replaced": 1, "removed": 1})

        for number in (1, 2):
            nodes[number].send(signal.SIGSTOP)
        try:
            await self.until_shown({"replaced": 1, "removed": 1}, is_current=False)
        finally:
            for number in (1, 2):
                nodes[number].send(signal.SIGCONT)
        await self.until_shown({"replaced": 1, "removed": 1})

        nodes[3].kill()
        await retain(writer, {"replaced": 2, "removed": b""})
        await self.until_shown({"replaced": 2})

    async def test_redis_returns_to_an_earlier_state(self):
        require("redis-server")
        redis = self.start(RedisProcess())
        node = self.start(NodeProcess({"redis": {"address": redis.address}, "store": {"kind": "redis"}}))
        writer = await self.connect(node)
        await retain(writer, {"kept": 1})
        redis.call("SAVE")
        await retain(writer, {"lost": 1})
        self.start_viewers(node)
        await self.until_shown({"kept": 1, "lost": 1})

        redis.kill()
        await self.until_shown({"kept": 1, "lost": 1}, is_current=False)
        redis.start()
        await self.until_shown({"kept": 1})


class AccessTests(ViewCase):
    """The viewers may see ``sensors.door`` only with a subscription token, which they get from ``issue_token``."""

    async def open_private_views(self, issue_token):
        node = self.start(NodeProcess({"auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0}]}}))
        permissions = {"publish": ["**"], "register": ["token"], "call": ["$admin.**"]}
        self.site = await self.connect(node, token=sign("site", permissions=permissions))
        await self.site.register("token", lambda call: issue_token(call.value))
        await retain(self.site, {"door": 1})
        login = sign("ann", permissions={"call": ["token"]}, jti="login")
        self.start_viewers(node, pattern="sensors.door", login=login)
        await self.until_shown({"door": 1})

    async def test_token_is_renewed_through_failures_until_it_is_refused(self):
        calls = Counter()
        channel = "sensors.door"

        def issue_token(viewer):
            calls[viewer] += 1
            if calls[viewer] == 2:
                raise errors.ApplicationError("the database is down")
            return sign("ann", lifetime_s=4, channel=channel)

        await self.open_private_views(issue_token)
        await until(lambda: min(calls["go"], calls["page"]) >= 3)
        await retain(self.site, {"door": 2})
        await self.until_shown({"door": 2})
        for viewer in self.viewers:
            self.assertIn("the database is down", " ".join(state["reason"] for state in viewer.states), viewer.name)

        channel = "another"
        await self.until_shown({}, is_current=False, error=errors.Denied.code)
        self.assert_last_reported("door")

    async def test_logout_empties_the_view(self):
        await self.open_private_views(lambda viewer: sign("ann", channel="sensors.door"))
        await self.site.call("$admin.token.revoke", {"token": "login"})
        await self.until_shown({}, is_current=False, error=errors.Expired.code)
        self.assert_last_reported("door")


class DashboardTests(DoubtCase):
    """Gives the dashboard of the guide to history a bad day."""

    async def until_drawn(self, status, *rows):
        def lines():
            return "".join(self.page.tab.texts("body > pre")).split("\n")

        await until(lambda: lines()[0].startswith(status) and lines()[1:] == list(rows), lines, interval_s=0.05)

    async def test_it_stays_right_or_says_that_it_may_not_be(self):
        require("chromium")
        sample = sample_with("guides/history.md", "lastValuesView(")
        node = self.start_node(sample.setup)
        writer = await self.connect(node)
        await writer.publish("scooter.1", {"battery": 80})
        await writer.publish("scooter.2", "<b>unexpected</b>")
        self.page = self.open_page(sample.code, node)
        await self.until_drawn("Live", 'scooter.1: {"battery":80}', 'scooter.2: "<b>unexpected</b>"')

        await writer.publish("scooter.2", b"")
        await self.until_drawn("Live", 'scooter.1: {"battery":80}')
        with node_down(node):
            await self.until_drawn("Possibly out of date", 'scooter.1: {"battery":80}')
        writer = await self.connect(node)
        await writer.publish("scooter.1", {"battery": 70})
        await self.until_drawn("Live", 'scooter.1: {"battery":70}')
