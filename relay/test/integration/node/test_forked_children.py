"""Tests for the processes that a plugin forks."""

import json
import signal
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.node_process import NodeProcess

PLUGIN = """
import gc, json, logging, multiprocessing, os, signal, sys, time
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
    child = forking.Process(target=time.sleep, args=(20,))
    child.start()
    child.terminate()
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
    def test_children_of_each_worker_are_ordinary_processes(self):
        node = NodeProcess({"workers": 2, "handlers": {"plugins": ["forker:Plugin"]}})
        self.addCleanup(node.close)
        (node.folder / "forker.py").write_text(PLUGIN)
        node.start()
        node.wait_until(lambda: len(list(node.folder.glob("*.report"))) == 2)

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
