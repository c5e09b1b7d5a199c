"""Short runs of the soak, garbage, overload and clock jump campaigns."""

from __future__ import annotations

import asyncio
import signal
import socket
import urllib.error
import urllib.request
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns import clock_jumps, overload
from relay.test.campaigns.garbage import CONFIG as GARBAGE_CONFIG
from relay.test.campaigns.garbage import campaign
from relay.test.campaigns.soak import CONFIG, WRONG, Load, soak
from relay.test.campaigns.transports import every_transport
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess, running


class CampaignTests(SynchronousTestCase):
    def test_soak_loses_and_duplicates_nothing(self):
        node = NodeProcess(CONFIG)
        self.addCleanup(node.close)
        ways = list(every_transport(node).values())
        node.start()
        figures = soak(node, [ways], Load(sessions=70, seconds=4, seed=3, processes=1))
        # Ignore a warning about the SQLite version.
        self.assertEqual([line for line in node.log.splitlines() if "SQLite" not in line], [])
        for name in (*WRONG, "sessions_lost"):
            self.assertEqual(figures[name], 0, figures)
        self.assertGreater(figures["resumed"], 10)
        self.assertGreater(figures["delivered"], 500)

    def test_garbage_harms_only_its_sender(self):
        node = NodeProcess(GARBAGE_CONFIG)
        self.addCleanup(node.close)
        ways = every_transport(node)
        node.start()
        figures = asyncio.run(campaign(node, ways, 3, seed=5))
        self.assertTrue(figures["ok"], (figures, node.log))
        for name in ("udp", "udp in the secure channel", "kcp", "quic"):
            self.assertGreater(figures["by way"][f"after login: {name}"], 0, figures)
        self.assertGreater(figures["frames tried"], 1000)


class OverloadTests(SynchronousTestCase):
    """Tests for a node that receives more calls than it can handle."""

    def test_overload_closes_no_connection(self):
        node = NodeProcess(overload.CONFIG)
        self.addCleanup(node.close)
        ways = every_transport(node)
        node.start()
        names = ("tcp", "udp", "kcp")
        figures = overload.campaign(node, [ways[name] for name in names], 60, 8, seconds=3, pace=0.2)
        for name in names:
            result = figures[name]
            self.assertEqual(result["wrong"], [], figures)
            self.assertEqual(result["errors"], {}, figures)
            self.assertEqual(result["connections_lost"], {}, figures)
            self.assertGreater(result["answered"], 20)


class ClockJumpTests(SynchronousTestCase):
    def check(self, reactor: str) -> None:
        """Step the clock an hour ahead and an hour behind, and check that nothing goes wrong."""
        run = clock_jumps.Run(reactor, sessions=14, seconds=1)
        self.addCleanup(run.node.close)
        figures = asyncio.run(run.run((clock_jumps.HOUR_S, -clock_jumps.HOUR_S)))
        self.assertEqual((figures["wrong"], figures["node_errors"]), ([], 0), run.node.log)
        self.assertGreater(figures["done"]["published"], 20)

    def test_clock_jumps_are_harmless_on_uv(self):
        self.check("uv")

    def test_clock_jumps_are_harmless_on_epoll(self):
        self.check("epoll")


class SignalTests(SynchronousTestCase):
    def test_signals_stop_node_cleanly(self):
        node = NodeProcess()
        self.addCleanup(node.close)
        names = set()
        for number in (signal.SIGTERM, signal.SIGINT):
            node.start()
            names.add((node.folder / "data" / "node.id").read_text())
            node.signal(number)
            assert node.process is not None
            self.assertEqual(node.process.wait(20), 0, node.log)
        self.assertEqual(len(names), 1)

    def test_node_runs_on_epoll_reactor(self):
        with running(reactor="epoll") as node:
            self.assertGreater(node.metrics()["process_resident_memory_bytes"], 1e6)
            self.assertEqual(node.stop(), 0)

    def test_rebinding_pages_and_proxied_clients_are_not_local(self):
        with running() as node:
            answers = (("evil.example", "goodbye"), (f"127.0.0.1:{node.web}", "welcome"), ("localhost", "welcome"))
            for host, expected in answers:
                self.assertIn(f'"kind":"{expected}"', self.greet(node, host), host)
            node.metrics()
            request = urllib.request.Request(node.page + "metrics", headers={"X-Forwarded-For": "192.0.2.1"})
            with self.assertRaises(urllib.error.HTTPError) as refused:
                urllib.request.urlopen(request, timeout=10)
            self.assertEqual(refused.exception.code, 403)
            refused.exception.close()

    @staticmethod
    def greet(node: NodeProcess, host: str) -> str:
        """Send a hello over a WebSocket as a page from ``http://host`` would, and return the response."""
        head = (
            f"GET /ws HTTP/1.1\r\nHost: {host}\r\nOrigin: http://{host}\r\nUpgrade: websocket\r\n"
            "Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n"
            "Sec-WebSocket-Protocol: relay.v1.json\r\n\r\n"
        )
        hello = b'{"kind":"hello"}'
        # A text frame, masked with zeros.
        frame = bytes((0x81, 0x80 | len(hello))) + bytes(4) + hello
        with socket.create_connection(("127.0.0.1", node.web), timeout=10) as link, link.makefile("rb") as answer:
            link.sendall(head.encode() + frame)
            while answer.readline().strip():
                pass
            size = answer.read(2)[1] & 0x7F
            return answer.read(size if size < 126 else int.from_bytes(answer.read(2), "big")).decode()

    def test_sighup_reloads_configuration(self):
        """SIGHUP applies reloadable settings, names those that need a restart, and rejects an invalid file."""
        with running() as node:
            path = Path(node.folder / "more.sock")
            node.config["listeners"].append({"name": "more", "address": f"unix:{path}"})
            node.config["data"] = "/elsewhere"
            node.write_config()
            node.signal(signal.SIGHUP)
            self.wait_for(node, "restart the node to apply: data")
            self.wait_for(node, "listening on unix:")
            self.assertTrue(path.is_socket())
            node.file.write_text("{")
            node.signal(signal.SIGHUP)
            self.wait_for(node, "keeps the old one")
            self.assertTrue(node.ready())

    def test_reload_retries_listener_whose_address_was_in_use(self):
        """The reload changes nothing until every listener can be opened."""
        with running() as node, socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            address = f"tcp:{taken.getsockname()[1]}:interface=127.0.0.1"
            path = Path(node.folder / "more.sock")
            node.config["listeners"][0]["http"] = {"metrics": "off"}
            more = [{"name": "one", "address": address}, {"name": "two", "address": f"unix:{path}"}]
            node.config["listeners"] += more
            node.write_config()
            node.signal(signal.SIGHUP)
            self.wait_for(node, "keeps the old one: listener one: cannot listen")
            self.assertTrue(node.ready() and node.metrics())
            self.assertFalse(path.exists())
            taken.close()
            node.signal(signal.SIGHUP)
            self.wait_for(node, f"listening on {address}")
            self.wait_for(node, "listening on unix:")
            self.assertTrue(node.ready())
            with self.assertRaises(urllib.error.HTTPError):
                node.metrics()

    def test_startup_errors_print_one_line(self):
        with running() as other:
            address = f"tcp:{other.web}:interface=127.0.0.1"
            for config, words in (
                ({"listeners": [{"name": "web", "address": address}]}, "in use"),
                ({"limits": {"conections_max": 1}}, "connections_max"),
                ({"data": "/dev/null/x"}, "data: /dev/null"),
            ):
                node = NodeProcess(config)
                self.addCleanup(node.close)
                node.write_config()
                with self.assertRaises(RuntimeError):
                    node.start()
                assert node.process is not None
                self.assertNotEqual(node.process.wait(10), 0)
                self.assertIn(words, node.log)
                self.assertNotIn("Traceback", node.log)

    def test_failing_plugin_aborts_startup(self):
        node = NodeProcess({"handlers": {"plugins": ["broken_plugin:plugin"]}})
        self.addCleanup(node.close)
        code = "class Broken:\n    name = 'broken'\n    def start(self, node):\n        raise OSError('no database')\n"
        (node.folder / "broken_plugin.py").write_text(code + "plugin = Broken()\n")
        with self.assertRaises(RuntimeError):
            node.start()
            self.wait_for(node, "no database")
            raise RuntimeError
        assert node.process is not None
        self.assertEqual(node.process.wait(20), 1)
        self.assertIn("the plugin broken failed to start: no database", node.log)

    def wait_for(self, node: NodeProcess, words: str) -> None:
        wait_until(lambda: words in node.log, lambda: f"{words!r} in the log:\n{node.log}")
