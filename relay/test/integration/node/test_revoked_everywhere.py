"""Tests that what one node revokes stays revoked on another, which was down at the time."""

import asyncio
import time

import httpx
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.client import connect
from relay.errors import Denied, Unauthenticated
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.token import SECRET
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

KEY = "relay_" + "k" * 43
TIMEOUT_S = 60


class MeshTests(SynchronousTestCase):
    def start_nodes(self):
        ports = [free_port(), free_port()]
        nodes = []
        for port in ports:
            mesh = {
                "secret": "the secret of this mesh",
                "listen": f"tcp:{port}:interface=127.0.0.1",
                "find": [f"127.0.0.1:{other}" for other in ports if other != port],
                "messages": {"meeting_s": TIMEOUT_S if nodes else 0.1},
            }
            auth = {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]}
            api = {"keys": [{"name": "ops", "role": "operate", "hash": hash_of(KEY)}]}
            nodes.append(NodeProcess({"mesh": mesh, "auth": auth, "api": api}))
            self.addCleanup(nodes[-1].close)
            nodes[-1].start()
        return nodes

    def post(self, node, operation, key=KEY, **request):
        headers = {"Authorization": f"Bearer {key}"}
        url = f"{node.page}api/v1/{operation}"
        return httpx.post(url, json=request, headers=headers, timeout=TIMEOUT_S, trust_env=False)

    def sign(self, user, **claims):
        return token(user, {}, iat=time.time(), exp=time.time() + 600, **claims)

    async def subscribe(self, node, login, channel, channel_token):
        async with await connect(node.tcp, token=login) as client:
            await client.subscribe(channel, token=channel_token)

    def test_node_that_starts_admits_nothing_that_was_revoked(self):
        first, second = self.start_nodes()
        ann, bob = self.sign("ann"), self.sign("bob")
        team, news = self.sign("ann", channel="team"), self.sign("ann", channel="news")
        console_key = self.post(first, "login").json()["key"]
        self.assertEqual(self.post(second, "session.list", console_key).status_code, 200)

        second.stop()
        self.post(first, "token.revoke", user="bob").raise_for_status()
        self.post(first, "channel.remove", user="ann", channel="team").raise_for_status()
        self.post(first, "logout", console_key).raise_for_status()
        second.start()

        self.assertRaises(Unauthenticated, asyncio.run, self.subscribe(second, bob, "news", ""))
        self.assertRaises(Denied, asyncio.run, self.subscribe(second, ann, "team", team))
        asyncio.run(self.subscribe(second, ann, "news", news))
        self.assertEqual(self.post(second, "session.list", console_key).status_code, 401)
