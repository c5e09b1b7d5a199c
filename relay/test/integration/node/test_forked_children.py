"""Tests for the processes that a plugin forks."""

import json
import signal
import socket
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.servers.orphans import add_forking_plugin, fork_children
from relay.test.support.servers.server_process import is_listening
from relay.util.ports import free_port

PLUGIN = """
import gc, json, logging, multiprocessing, os, signal, sys
from pathlib import Path
from twisted.internet import reactor
from zope.interface import implementer
from relay.interfaces import IRelayPlugin

forking = multiprocessing.get_context("fork")

def settings():
    return [gc.get_threshold(), len(gc.callbacks), round(sys.getswitchinterval(), 4)]

def in_child(function):
    reader, writer = forking.Pipe()
    child = forking.Process(target=lambda: writer.send(function()))
    child.start()
    child.join()
    return reader.recv() if reader.poll() else child.exitcode

def terminate_at_once():
    reader, writer = forking.Pipe()
    child = forking.Process(target=reader.recv)
    child.start()
    child.terminate()
    writer.send("finish")
    child.join()
    return child.exitcode

def receive(*numbers):
    for number in numbers:
        signal.raise_signal(number)
    return "survived"

def write_output():
    print("printed by the child")
    logging.getLogger("shop").warning("logged by the child")

def report():
    found = {"at import": at_import, "running": in_child(settings), "terminated": terminate_at_once()}
    found["commands"] = in_child(lambda: receive(signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2))
    found["blocked"] = list(signal.pthread_sigmask(signal.SIG_BLOCK, []))

    print("begun by the node", end="")
    in_child(write_output)
    print()

    gc.set_threshold(1234)
    found["own threshold"] = in_child(gc.get_threshold)
    handler = signal.signal(signal.SIGTERM, lambda *_: None)
    found["own handler"] = in_child(lambda: receive(signal.SIGTERM))
    signal.signal(signal.SIGTERM, handler)

    file = Path(__file__).with_name(str(os.getpid()))
    file.write_text(json.dumps(found))
    file.rename(file.with_suffix(".report"))

at_import = in_child(settings)

@implementer(IRelayPlugin)
class Plugin:
    name = "forker"

    def start(self, node):
        reactor.callWhenRunning(reactor.callLater, 0.01, reactor.callLater, 0.01, report)
"""


def ordinary_settings():
    code = "import gc, json, sys; print(json.dumps([gc.get_threshold(), 0, round(sys.getswitchinterval(), 4)]))"
    return json.loads(subprocess.check_output([sys.executable, "-S", "-c", code]))


class ForkedChildTests(SynchronousTestCase):
    def start_and_await_reports(self):
        node = NodeProcess({"workers": 2, "handlers": {"plugins": ["forker:Plugin"]}})
        self.addCleanup(node.close)
        (node.folder / "forker.py").write_text(PLUGIN)
        node.start()
        node.wait_until(lambda: len(list(node.folder.glob("*.report"))) == 2)
        return node

    def test_children_of_each_worker_are_ordinary_processes(self):
        node = self.start_and_await_reports()
        ordinary = ordinary_settings()
        expected = {
            "at import": ordinary,
            "running": ordinary,
            "terminated": -signal.SIGTERM,
            "commands": "survived",
            "blocked": [],
            "own threshold": [1234, *ordinary[0][1:]],
            "own handler": "survived",
        }
        self.assertEqual([json.loads(file.read_text()) for file in node.folder.glob("*.report")], [expected] * 2)
        for line in ("stdout: printed by the child\n", "shop: logged by the child\n", "stdout: begun by the node\n"):
            self.assertEqual(node.log.count(line), 2, node.log)
        self.assertTrue(node.ready())


class OrphanTests(SynchronousTestCase):
    def start(self, reactor="auto", **settings):
        self.node = NodeProcess({"store": {"kind": "sqlite"}, **settings}, reactor)
        self.addCleanup(self.node.close)
        self.node.config["listeners"] += [
            {"name": "unix", "address": f"unix:{self.node.folder}/socket"},
            {"name": "udp", "address": f"udp:127.0.0.1:{free_port()}", "transport": "udp"},
        ]
        add_forking_plugin(self.node)
        self.node.start()

    def assert_restarts_beside_orphans(self, workers=1):
        client = socket.create_connection(("127.0.0.1", self.node.web), WAIT_S)
        self.addCleanup(client.close)
        client.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self.assertIn(b"200", client.recv(4096))
        fork_children(self.node, workers)
        self.assertTrue(self.node.ready())

        self.node.kill()
        while client.recv(4096):
            pass
        wait_until(lambda: not is_listening(self.node.web), "the port to close")
        self.node.start()

    def test_node_of_a_cluster(self):
        port = free_port()
        peers = [{"node": 1, "address": f"tcp:127.0.0.1:{port}"}]
        listen = f"tcp:{port}:interface=127.0.0.1"
        self.start(cluster={"name": "test", "node": 1, "listen": listen, "peers": peers, "secret": "s" * 32})
        self.assert_restarts_beside_orphans()

    def test_workers_on_twisteds_reactor(self):
        self.start("poll", workers=2)
        self.assert_restarts_beside_orphans(workers=2)

    def test_fork_during_a_restart_in_place(self):
        self.start()
        fork_children(self.node, moment="at-import")
        self.node.wait_until(self.node.ready)
        self.assert_restarts_beside_orphans()
