"""Tests for running under a service manager: systemd socket activation, logrotate and failed starts."""

from __future__ import annotations

import signal
import socket
from functools import partial
from itertools import dropwhile, islice
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.deployment import RELAY
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess, inherited

PASS = """
import os, socket
if {path!r}:
    made = socket.socket(socket.AF_UNIX)
    made.bind({path!r})
    os.chmod({path!r}, 0o600)
    made.listen(64)
else:
    made = socket.create_server(("127.0.0.1", {port}), backlog=64)
passed = made.detach()
if passed != 3:
    os.dup2(passed, 3)
    os.close(passed)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS="1", LISTEN_FDNAMES="relay")
"""
"""A ``sitecustomize`` module that passes a socket as systemd does; see sd_listen_fds(3)."""


class PassedSocketTests(SynchronousTestCase):
    def has_listened(self, node: NodeProcess, times: int) -> bool:
        return node.log.count("listening on systemd:") == times

    def check(self, reactor: str) -> None:
        """Check that the passed socket is reused each time that a reload changes the listener's protocols."""
        node = NodeProcess({"auth": {"allow_anonymous": True}}, reactor)
        self.addCleanup(node.close)
        (node.folder / "sitecustomize.py").write_text(PASS.format(port=node.web, path=""))
        web = node.config["listeners"][0]
        web["address"] = "systemd:domain=INET:index=0"
        node.start()
        for number in range(1, 4):
            web["protocols"] = ["http", "websocket", "relay"][: 2 + number % 2]
            node.write_config()
            node.signal(signal.SIGHUP)
            node.wait_until(partial(self.has_listened, node, number + 1))
            self.assertTrue(node.ready(), node.log)
            with socket.create_connection(("127.0.0.1", node.web), 10) as client:
                client.sendall(b'{"kind":"hello"}\n')
                self.assertEqual(client.recv(100).startswith(b'{"kind":"welcome"'), "relay" in web["protocols"])

    def test_passed_unix_socket_file_is_preserved(self) -> None:
        for reactor in ("auto", "epoll"):
            node = NodeProcess({"auth": {"allow_anonymous": True}}, reactor)
            self.addCleanup(node.close)
            path = node.folder / "passed.sock"
            (node.folder / "sitecustomize.py").write_text(PASS.format(port=0, path=str(path)))
            stream = node.config["listeners"][1]
            stream["address"] = "systemd:domain=UNIX:name=relay"
            node.start()
            stream["protocols"] = ["relay", "http"]
            node.write_config()
            node.signal(signal.SIGHUP)
            node.wait_until(partial(self.has_listened, node, 2))
            with socket.socket(socket.AF_UNIX) as client:
                client.settimeout(10)
                client.connect(str(path))
                client.sendall(b'{"kind":"hello"}\n')
                self.assertTrue(client.recv(100).startswith(b'{"kind":"welcome"'))
            self.assertEqual(node.stop(), 0)
            self.assertEqual(path.stat().st_mode & 0o777, 0o600)

    def test_passed_socket_works_on_uv(self) -> None:
        self.check("auto")

    def test_passed_socket_works_on_epoll(self) -> None:
        self.check("epoll")


class WatchdogTests(SynchronousTestCase):
    def test_watchdog_is_fed_and_allows_for_a_restart(self) -> None:
        node = NodeProcess()
        self.addCleanup(node.close)
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(manager.close)
        manager.bind(str(node.folder / "notify"))
        manager.settimeout(60)
        messages = iter(partial(manager.recv, 100), b"")
        started = [b"READY=1", b"WATCHDOG_USEC=2000000", b"WATCHDOG=1"]

        node.environment |= {"NOTIFY_SOCKET": manager.getsockname(), "WATCHDOG_USEC": "2000000"}
        node.start()
        self.assertEqual(list(islice(messages, 3)), started)

        node.signal(signal.SIGUSR2)
        restarting = dropwhile(lambda message: message != b"RELOADING=1", islice(messages, 200))
        self.assertEqual(list(islice(restarting, 2)), [b"RELOADING=1", b"WATCHDOG_USEC=660000000"])
        restarted = dropwhile(lambda message: message != b"READY=1", restarting)
        self.assertEqual(list(islice(restarted, 3)), started)


class ReloadTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.node.environment["RUNTIME_DIRECTORY"] = str(self.node.folder)
        self.node.start()

    def reload(self, **environment: str):
        """Run the unit's last ``ExecReload=`` command."""
        self.node.write_config()
        command = [RELAY, "config", "reload", str(self.node.process.pid)]
        return forking.run(command, env=inherited() | self.node.environment | environment, timeout=120)

    def test_change_applies_before_the_command_succeeds(self) -> None:
        self.node.config["listeners"].append({"name": "added", "address": f"unix:{self.node.folder}/added.sock"})
        result = self.reload()
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertTrue((self.node.folder / "added.sock").exists())

    def test_command_fails_with_a_reason_that_only_the_node_knows(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as other_program:
            self.node.config["listeners"].append({"address": f"127.0.0.1:{other_program.getsockname()[1]}"})
            result = self.reload()
        self.assertEqual(result.returncode, 2)
        self.assertRegex(result.stderr, "the node keeps its old configuration: .*cannot listen")

    def test_socket_of_a_killed_command_does_no_harm(self) -> None:
        with socket.socket(socket.AF_UNIX) as killed:
            killed.bind(str(self.node.folder / "reload-answer.sock"))
        self.node.signal(signal.SIGHUP)
        self.node.wait_until(lambda: "applied the changed configuration" in self.node.log)
        self.assertEqual(self.reload().returncode, 0)

    def test_command_is_refused_outside_a_unit(self) -> None:
        self.assertIn("use `relay node reload`", self.reload(RUNTIME_DIRECTORY="").stderr)


class LogTests(SynchronousTestCase):
    def test_sigusr1_reopens_log_file(self) -> None:
        node = NodeProcess()
        self.addCleanup(node.close)
        file = node.folder / "relay.log"
        old = node.folder / "relay.log.1"
        node.config["log"] = {"file": str(file)}
        node.start()
        file.rename(old)
        node.signal(signal.SIGUSR1)
        node.wait_until(lambda: file.exists() and "reopened the log" in file.read_text())
        self.assertTrue(node.ready())
        self.assertIn("listening on", Path(old).read_text())


class FailedStartTests(SynchronousTestCase):
    def check(self, reactor: str) -> None:
        """If the second address is in use, one line reports it, and the first listener's socket file is removed."""
        node = NodeProcess(reactor=reactor)
        self.addCleanup(node.close)
        path = node.folder / "relay.sock"
        other = node.folder / "other.sock"
        # TCP ports are checked in advance, but a Unix socket fails only after the first listener has opened.
        with socket.socket(socket.AF_UNIX) as taken:
            taken.bind(str(other))
            taken.listen()
            address = f"unix:{other}"
            node.config["listeners"] = [{"name": "first", "address": f"unix:{path}"}, {"address": address}]
            self.assertRaises(RuntimeError, node.start)
            assert node.process is not None
            self.assertEqual(node.process.returncode, 1)
            self.assertIn("listening on unix:", node.log)
            lines = [line for line in node.log.splitlines() if line.startswith("relay: ")]
            self.assertEqual(len(lines), 1, node.log)
            self.assertIn(f"cannot listen on {address}: Address already in use; stop the program that", lines[0])
            self.assertNotIn("Traceback", node.log)
            self.assertFalse(path.exists())

    def test_failed_start_on_uv(self) -> None:
        self.check("auto")

    def test_failed_start_on_epoll(self) -> None:
        self.check("epoll")
