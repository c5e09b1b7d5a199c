"""Tests for the reverse proxy's external programs: a separately managed nginx, and how often the ACME hook runs."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from typing import Any

import msgspec
from twisted.internet.error import ProcessDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay.config.proxy import Acme, Outside, Table
from relay.config.proxy import Proxy as Options
from relay.nat.proxy.acme import HOUR_S, AcmeRunner
from relay.nat.proxy.child_process import find_executable
from relay.nat.proxy.connectors import SocketConnector
from relay.nat.proxy.drivers.nginx import MAIN, Nginx
from relay.nat.proxy.proxy import Proxy
from relay.protocols.listener_context import switch_protocol
from relay.test.support.polling import until_twisted
from relay.test.support.requirements import require
from relay.util.ports import free_port
from relay.util.timer_wheel import TimerWheel


class IncludedTests(TestCase):
    """Tests ``outside.include``."""

    async def test_rejected_table_keeps_last_good_file(self):
        from twisted.internet import reactor

        require("nginx")
        clock: Any = reactor
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        port = free_port()
        file = folder / "nginx-table.conf"
        arguments = ("-p", f"{folder}/", "-c", "nginx.conf", "-e", "stderr")
        (folder / "nginx.conf").write_text(MAIN)
        file.write_text("")
        nginx = self.enterContext(subprocess.Popen([str(find_executable("nginx")), *arguments]))  # noqa: ASYNC220 - it is brief
        self.addCleanup(nginx.terminate)
        pid_file = folder / "nginx.pid"
        await until_twisted(reactor, lambda: pid_file.exists() and pid_file.read_text())
        outside = Outside(listen=f"127.0.0.1:{port}", include=str(file), arguments=arguments)
        options = Options(driver="nginx", outside=outside)
        proxy = Proxy(
            options, clock, TimerWheel(clock), lambda address: SocketConnector(clock, address), switch_protocol
        )
        driver = Nginx(clock, proxy, folder, str)
        table = {"routes": [{"host": "a.example", "pool": "p"}], "pools": [{"name": "p"}]}
        proxy.activate_table(msgspec.convert(table, Table))
        driver.start()
        await driver.when_applied()
        good = file.read_text()
        self.assertEqual(driver.error, "")
        self.assertIn("server_name a.example;", good)
        self.assertNotIn("default_server", good)
        proxy.options = Options(driver="nginx", outside=msgspec.structs.replace(outside, directives=("nonsense;",)))
        proxy.activate_table(proxy.table)
        await driver.when_applied()
        self.assertIn('unknown directive "nonsense"', driver.error)
        await driver.stop()
        self.assertEqual((file.read_text(), nginx.poll()), (good, None))
        guarded = {**table, "routes": [{"pool": "p", "allow": ["10.0.0.0/8"]}]}
        self.assertIn("add a listener", next(driver.problems(msgspec.convert(guarded, Table))))


class SpawnRecorder(Clock):
    """A clock that records each spawned program's last argument and protocol in ``runs``, without starting it."""

    def __init__(self) -> None:
        super().__init__()
        self.runs: list[tuple[str, Any]] = []
        self.signals: list[int] = []

    def spawnProcess(self, protocol: Any, file: str, arguments: list[str], env: object) -> None:  # noqa: N802 - Twisted's
        protocol.transport = StringTransport()
        protocol.transport.signalProcess = self.signals.append
        self.runs.append((arguments[-1], protocol))


class OrderTests(SynchronousTestCase):
    def test_hook_runs_are_limited(self):
        """Only one runs at a time, subject to ``command_s``, ``again_s`` and ``runs_per_hour_max``."""
        clock = SpawnRecorder()
        acme = Acme(webroot=".", command=("true", "{host}"), command_s=5, again_s=2 * HOUR_S, runs_per_hour_max=2)
        runner = AcmeRunner(clock, "has.example".__eq__, lambda: None)

        def poll(after_s: float) -> str:
            clock.advance(after_s)
            runner.run_if_needed(acme, ("localhost", "10.0.0.1", "has.example", "a.example", "b.example", "c.example"))
            return "".join(host[0] for host, _ in clock.runs)

        self.assertEqual((poll(0), poll(1)), ("a", "a"))
        clock.runs[0][1].processEnded(Failure(ProcessDone(0)))
        self.assertEqual((poll(0), poll(10), len(clock.signals)), ("ab", "ab", 1))
        self.assertEqual((poll(HOUR_S), poll(10), poll(HOUR_S)), ("abc", "abc", "abca"))

    def test_tunnel_hosts_cannot_starve_operator_hosts(self):
        clock = SpawnRecorder()
        acme = Acme(webroot=".", command=("true", "{host}"), command_s=5, runs_per_hour_max=4)
        runner = AcmeRunner(clock, lambda host: False, lambda: None)
        for own in (["a.example"], ["a.example", "b.example"]):
            for _ in range(5):
                runner.run_if_needed(acme, own, [*(f"t{number}.example" for number in range(9)), *own])
                clock.advance(10)
        self.assertEqual("".join(host[0] for host, _ in clock.runs), "attb")
