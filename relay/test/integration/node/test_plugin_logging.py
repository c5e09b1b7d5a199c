"""A plugin's use of ``logging`` and the standard streams, in the processes of a real node."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess, inherited

PLUGIN = """
import logging, os, threading

log = logging.getLogger("shop")
log.info("imported")


def pay():
    try:
        1 / 0
    except ZeroDivisionError:
        log.exception("payment failed")


class Shop:
    name = "shop"

    def start(self, node):
        logging.basicConfig(handlers=[logging.StreamHandler(), logging.FileHandler(f"own-{os.getpid()}.log")])
        threading.Thread(target=pay).start()
"""

STREAMS_PLUGIN = """
import faulthandler, subprocess, sys

faulthandler.enable()


class Shop:
    name = "shop"

    def start(self, node):
        sys.stderr.buffer.write(b"bytes for redis://ann:pw@db\\n")
        subprocess.run(["echo", "from a child"], stdout=sys.stdout, check=True)
        faulthandler.dump_traceback(all_threads=False)
        print("printed")
"""


class StandardStreamTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess({"workers": 2, "handlers": {"plugins": ["shop:Shop"]}})
        self.addCleanup(self.node.close)
        (self.node.folder / "shop.py").write_text(STREAMS_PLUGIN)

    def assert_both_workers_reach(self, read_log):
        wait_until(lambda: read_log().count("stdout: printed") == 2, read_log)
        texts = ("stderr: bytes for redis://********@db", "from a child", "(most recent call first)")
        self.assertEqual([read_log().count(text) for text in texts], [2, 2, 2])

    def test_in_the_foreground(self):
        self.node.start()
        self.assert_both_workers_reach(lambda: self.node.log)

    def test_in_a_daemon(self):
        folder = self.node.folder
        self.node.write_config()
        twistd = [sys.executable, str(Path(sys.executable).with_name("twistd"))]
        subprocess.run([*twistd, "relay", "--config=relay.json"], cwd=folder, env=inherited(), check=True)
        pid_file = folder / "twistd.pid"
        self.addCleanup(wait_until, lambda: not pid_file.exists(), "the daemon to end")
        self.addCleanup(os.kill, int(pid_file.read_text()), signal.SIGTERM)
        self.assert_both_workers_reach((folder / "twistd.log").read_text)


class PluginLoggingTests(SynchronousTestCase):
    def test_records_of_every_worker_reach_the_log_its_export_and_the_plugins_file(self):
        syslog = socket.socket(type=socket.SOCK_DGRAM)
        self.addCleanup(syslog.close)
        syslog.bind(("127.0.0.1", 0))
        syslog.settimeout(60)
        address = f"udp://127.0.0.1:{syslog.getsockname()[1]}"
        log = {"format": "json", "levels": {"shop": "info"}, "syslog": {"address": address}}
        node = NodeProcess({"workers": 2, "handlers": {"plugins": ["shop:Shop"]}, "log": log})
        self.addCleanup(node.close)
        (node.folder / "shop.py").write_text(PLUGIN)
        node.start()

        exported = next(
            datagram for datagram in iter(lambda: syslog.recv(65_536), b"") if b"payment failed" in datagram
        )
        node.wait_until(lambda: node.log.count('"payment failed"') == 2)
        node.stop()

        entries = [json.loads(line) for line in node.log.splitlines()]
        own = sorted((entry["level"], entry["message"]) for entry in entries if entry["logger"] in ("shop", "stderr"))
        self.assertEqual(own, [("error", "payment failed")] * 2 + [("info", "imported")] * 2)
        self.assertRegex(exported, rb'^<27>1 .*"logger":"shop".*ZeroDivisionError')
        self.assertEqual([path.read_text().count("payment failed\n") for path in node.folder.glob("own-*")], [1, 1])
