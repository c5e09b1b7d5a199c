"""A plugin's use of ``logging``, in the processes of a real node."""

import json
import socket

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.node_process import NodeProcess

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
