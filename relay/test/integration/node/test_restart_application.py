"""A start and a restart wait for the application to start."""

import socket

from relay.test.support.fixtures.restarted_application import ApplicationCase, call, install
from relay.test.support.servers.redis_process import RedisProcess
from relay.testing import RelayServer
from relay.testing._process import responds_ok


class ReadinessTests(ApplicationCase):
    def check_readiness_waits_for(self, file, **settings):
        node = self.create(file, **settings)
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(manager.close)
        manager.bind(str(node.folder / "notify"))
        node.environment["NOTIFY_SOCKET"] = manager.getsockname()
        node.start()

        self.assertEqual(call(node.tcp, "home.version"), "first")
        self.assertFalse(any(responds_ok(node.web) for _ in range(20)))
        self.assertRaises(BlockingIOError, manager.recv, 100, socket.MSG_DONTWAIT)

        self.remove(file)
        manager.settimeout(60)
        self.assertEqual(manager.recv(100), b"READY=1")
        node.wait_until(lambda: all(responds_ok(node.web) for _ in range(20)))

    def test_node_serves_but_is_not_ready_while_a_plugin_starts(self):
        self.check_readiness_waits_for("starting")

    def test_readiness_waits_for_every_worker(self):
        self.check_readiness_waits_for("second-starting", workers=2)

    def relay_server(self, **options):
        folder = self.create("starting").folder
        handlers = {"plugins": ["home:Plugin"], "working_directory": str(folder), "start_wait_s": 5}
        return RelayServer({"handlers": handlers}, env={"PYTHONPATH": str(folder)}, **options)

    def test_relay_server_need_not_wait(self):
        with self.relay_server(wait_for_plugins=False) as server:
            self.assertTrue(server.backend.request("node.show")["starting"])
            self.remove("starting")

    def test_relay_server_waits_by_default(self):
        with self.relay_server() as server:
            self.assertFalse(server.backend.request("node.show")["starting"])
            self.remove("starting")


class CommandTests(ApplicationCase):
    def test_wait_returns_when_the_new_code_runs(self):
        node = self.create().start()
        install(node.folder, "second version")
        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(node.log.count("is running"), 2)
        self.assertEqual(call(node.tcp, "home.version"), "second version")

    def test_wait_fails_if_the_node_does_not_start(self):
        self.create().start()
        self.touch("outage")
        result = self.restart("--wait=5")
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("was not running again within 5 s", result.stderr)

    def test_wait_fails_while_a_plugin_is_starting(self):
        self.create().start()
        self.touch("starting")
        self.assertNotEqual(self.restart("--wait=5").returncode, 0)
        self.remove("starting")

    def test_check_may_take_longer_than_the_timeout(self):
        self.create().start()
        self.touch("slow-import")
        result = self.restart("--timeout=5")
        self.assertEqual(result.returncode, 0, result.stderr)

    def test_refusal_shows_the_plugins_error_line_by_line(self):
        node = self.create()
        node.start()
        (node.folder / "home.py").write_text("def broken(:\n")

        result = self.restart("--wait", "60")
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, r"(?s)^relay: the node keeps running.*\nTraceback.*home\.py, line 1")
        self.assertNotIn("the restart has begun", result.stderr)


class OtherNodeTests(ApplicationCase):
    def test_wait_follows_a_node_that_gets_a_new_number(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        other = self.create(redis={"address": redis.address}, node_name="other").start()
        self.create(redis={"address": redis.address}).start()

        def numbers():
            views = call(self.node.tcp, "$admin.cluster.status", {})["views"]
            return [view["node"] for view in views if view["health"].get("name") == "other"]

        self.node.wait_until(numbers)
        result = self.restart(numbers()[0], "--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual((other.log.count("is running"), self.node.log.count("is running")), (2, 1))
