"""A restart waits for running work, and serves other clients meanwhile."""

import asyncio
import signal
import socket

from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.support.fixtures.restarted_application import ApplicationCase, call
from relay.test.support.fixtures.tunnel import Scene, TunnelNode, asyncio_test
from relay.test.support.polling import until
from relay.util.ports import free_port

SERVING = "serving clients until"


class RunningWorkTests(ApplicationCase):
    async def hold(self, client, name):
        """Start a call that lasts until the file ``name`` is removed, and return its task."""
        self.touch(name)
        task = asyncio.ensure_future(client.call("home.hold", name, timeout_s=120))
        await asyncio.to_thread(self.wait_for_log, f"holding {name}")
        return task

    async def begin_restart(self):
        self.node.signal(signal.SIGUSR2)
        await asyncio.to_thread(self.wait_for_log, SERVING)

    async def check_others_are_served(self):
        url = self.node.tcp
        async with await connect(url) as caller, await connect(url) as holder:
            slow = await self.hold(caller, "early")
            async with holder.lock("report", ttl_s=3):
                await self.begin_restart()
                await asyncio.sleep(4)
                async with asyncio.timeout(10), await connect(url) as visitor:
                    self.assertEqual((await visitor.call("home.version")).value, "first")
            self.remove("early")
            self.assertEqual((await slow).value, "finished")

    def test_others_are_served_and_keep_their_locks(self):
        self.create(timing={"handover_max_s": 60}).start()
        asyncio.run(self.check_others_are_served())
        self.wait_for_log("is running", 2)

    def test_others_are_served_with_workers(self):
        self.create(timing={"handover_max_s": 60}, workers=3).start()
        asyncio.run(self.check_others_are_served())
        self.wait_for_log("starting the installed code")

    def test_later_call_does_not_prolong_the_wait_but_is_answered(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                early = await self.hold(client, "early")
                await self.begin_restart()
                late = await self.hold(client, "late")
                self.remove("early")
                await early
                await asyncio.to_thread(self.wait_for_log, "for running calls")  # The stop sequence says this.
                self.remove("late")
                return (await late).value

        self.create().start()
        self.assertEqual(asyncio.run(run()), "finished")
        self.assertNotIn("no longer waiting", self.node.log)

    def test_endless_call_gets_its_time_only_once(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                endless = await self.hold(client, "endless")
                await self.begin_restart()
                with self.assertRaises(RelayError):
                    await endless

        self.create(timing={"handover_max_s": 2}).start()
        asyncio.run(run())
        self.wait_for_log("starting the installed code")
        self.assertEqual(self.node.log.count("waiting"), 1, self.node.log)
        self.assertIn("restarting: no longer waiting for running calls", self.node.log)

    def test_later_job_is_delivered_and_left_to_the_stop(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                await client.enqueue("mails", "early")
                deliveries = aiter(client.consume("mails", credits=2, ack="explicit"))
                early = await anext(deliveries)
                await self.begin_restart()
                await client.enqueue("mails", "late")
                late = await asyncio.wait_for(anext(deliveries), 60)
                await early.ack()
                await asyncio.to_thread(self.wait_for_log, "for running jobs")  # The stop sequence says this.
                await late.ack()

        self.create(timing={"stop_max_s": 90, "handover_max_s": 60}).start()
        asyncio.run(run())
        self.wait_for_log("is running", 2)
        self.assertNotIn("no longer waiting", self.node.log)

    def test_endless_job_gets_its_time_only_once(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                await client.enqueue("mails", "endless")
                async for _ in client.consume("mails", ack="explicit"):
                    await self.begin_restart()
                    await asyncio.to_thread(self.wait_for_log, "starting the installed code")
                    break

        self.create(timing={"handover_max_s": 2, "stop_max_s": 90}).start()
        asyncio.run(run())
        self.assertEqual(self.node.log.count("waiting"), 1, self.node.log)


class ProxyTests(ApplicationCase):
    def begin_request(self, drain_s):
        """Start a restart behind a proxied request, and return its sockets at the client and at the backend."""
        backend = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        backend.settimeout(60)
        pool = {"name": "app", "backends": [{"address": f"127.0.0.1:{backend.getsockname()[1]}"}]}
        node = self.create(proxy={"drain_s": drain_s, "routes": [{"pool": "app"}], "pools": [pool]})
        port = free_port()
        node.config["listeners"].append({"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["proxy"]})
        node.start()

        client = self.enterContext(socket.create_connection(("127.0.0.1", port), 60))
        client.sendall(b"GET / HTTP/1.1\r\nHost: app.example\r\n\r\n")
        upstream = self.enterContext(backend.accept()[0])
        upstream.recv(4096)
        node.signal(signal.SIGUSR2)
        return client, upstream

    def test_others_are_served_behind_a_proxied_request(self):
        client, upstream = self.begin_request(drain_s=120)
        self.wait_for_log(SERVING)
        self.assertEqual(call(self.node.tcp, "home.version"), "first")
        upstream.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
        self.assertIn(b" 204 ", client.recv(4096))
        self.wait_for_log("starting the installed code")

    def test_endless_request_gets_its_time_only_once(self):
        self.begin_request(drain_s=2)
        self.wait_for_log("starting the installed code")
        self.assertEqual(self.node.log.count("no longer waiting for proxied requests"), 1)


class TunnelTests(Scene):
    @asyncio_test
    async def test_others_are_served_behind_a_stream_which_gets_its_time_only_once(self):
        node = self.node = TunnelNode({"tunnels": {"quota": {"ports": ["22000-22999"]}, "drain_s": 5}})
        self.addCleanup(node.close)
        await asyncio.to_thread(node.start)
        reader, writer = await self.visit(await self.expose(await self.tunnels("ann")))
        writer.write(b"hello\n")
        await reader.readline()

        node.signal(signal.SIGUSR2)
        await until(lambda: SERVING in node.log)
        await self.client("bob")
        self.assertNotIn("starting the installed code", node.log)
        await until(lambda: "starting the installed code" in node.log)
        self.assertEqual(node.log.count("no longer waiting for open tunnel streams"), 1)
