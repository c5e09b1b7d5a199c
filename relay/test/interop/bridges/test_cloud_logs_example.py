"""Runs ``docs/examples/cloud-logs`` with a node, the vendors' SDKs, and a stand-in for their services on loopback."""

import json
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.servers.python_tools import python_with
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

EXAMPLE = EXAMPLES / "cloud-logs"
PLUGIN = """
from twisted.logger import Logger

log = Logger(namespace="shop")


class Shop:
    name = "shop"

    def start(self, node):
        log.info("below the level")
        log.warn("no 茶 in {url}", url="redis://ann:swordfish@db")
"""
# The decoders run in the SDKs' environment, which has their schemas.
DECOMPRESS = """
import json, sys, lz4.block
body = lz4.block.decompress(sys.stdin.buffer.read(), uncompressed_size=1 << 22)
"""
DECODE_ALIYUN = """
from aliyun.log.log_logs_pb2 import LogGroup
logs = LogGroup.FromString(body).Logs
print(json.dumps([{"time_s": log.Time, **{each.Key: each.Value for each in log.Contents}} for log in logs]))
"""
DECODE_TENCENT = """
from tencentcloud.log.cls_pb2 import LogGroupList
logs = LogGroupList.FromString(body).logGroupList[0].logs
print(json.dumps([{"time_s": log.time / 1000, **{each.key: each.value for each in log.contents}} for log in logs]))
"""


class StandIn(BaseHTTPRequestHandler):
    """Refuses the first request with the server's ``refusal``, and accepts the others. It checks no signature."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_first = not self.server.requests
        self.server.requests.append((self.path, self.headers["Authorization"], body))
        response = json.dumps(self.server.refusal).encode() if is_first else b""
        self.send_response_only(403 if is_first else 200)
        self.send_header("Content-Length", str(len(response)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(response)


class CloudLogTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.python = str(python_with(EXAMPLE / "requirements.txt"))
        self.began_s = int(time.time())
        self.forwarder_port = free_port()
        self.cloud = HTTPServer(("127.0.0.1", 0), StandIn)
        self.cloud.requests = []
        self.addCleanup(self.cloud.server_close)
        threading.Thread(target=self.cloud.serve_forever, args=(0.05,), daemon=True).start()
        self.addCleanup(self.cloud.shutdown)

    def start_forwarder(self, service, **variables):
        endpoint = f"http://127.0.0.1:{self.cloud.server_port}"
        # Aliyun's SDK puts the project before the host. As the proxy, the stand-in gets that request without a look-up.
        environment = {"http_proxy": endpoint, "LOGS_KEY_ID": "ann", "LOGS_KEY_SECRET": "secret", **variables}
        command = [self.python, str(EXAMPLE / "forward_logs.py"), service, endpoint, f"--port={self.forwarder_port}"]
        self.forwarder = ServerProcess("forwarder")
        self.addCleanup(self.forwarder.close)
        self.forwarder.spawn(command, environment)
        self.forwarder.wait_until(lambda: "listening on" in self.forwarder.log)

    def start_node(self):
        text = (EXAMPLE / "relay.yaml").read_text("utf-8")
        config = yaml.safe_load(text.replace(":4318", f":{self.forwarder_port}"))
        config["log"]["levels"] = {"shop": "warn"}
        config["handlers"] = {"plugins": ["shop:Shop"]}
        self.node = NodeProcess(config)
        self.addCleanup(self.node.close)
        (self.node.folder / "shop.py").write_text(PLUGIN, "utf-8")
        self.node.start()

    def accepted_entries_of_shop(self, decoder):
        entries = []
        for _, _, body in self.cloud.requests[1:]:
            command = [self.python, "-c", DECOMPRESS + decoder]
            entries += json.loads(subprocess.check_output(command, input=body, env={}, timeout=WAIT_S))
        return [entry for entry in entries if entry["logger"] == "shop"]

    def assert_only_the_masked_warning_arrives(self, decoder):
        entries = wait_until(lambda: self.accepted_entries_of_shop(decoder), lambda: self.forwarder.log + self.node.log)
        self.assertEqual([entry["message"] for entry in entries], ["no 茶 in redis://********@db"])
        [entry] = entries
        self.assertEqual(entry["level"], "warn")
        self.assertEqual(json.loads(entry["fields"]), {"url": "redis://********@db"})
        self.assertTrue(self.began_s <= entry["time_s"] <= time.time(), entry)
        self.node.wait_until(lambda: "status 503, 'Quota: slow down'" in self.node.log)

    def test_log_reaches_aliyun_after_a_refusal(self):
        self.cloud.refusal = {"errorCode": "Quota", "errorMessage": "slow down"}
        self.start_forwarder("aliyun", LOGS_PROJECT="game", LOGS_STORE="relay")
        self.start_node()
        self.assert_only_the_masked_warning_arrives(DECODE_ALIYUN)
        url, authorization, _ = self.cloud.requests[1]
        self.assertEqual(url, f"http://game.127.0.0.1:{self.cloud.server_port}/logstores/relay/shards/lb")
        self.assertIn("LOG ann:", authorization)

    def test_log_reaches_tencent_after_a_refusal(self):
        self.cloud.refusal = {"errorcode": "Quota", "errormessage": "slow down"}
        self.start_forwarder("tencent", LOGS_TOPIC="game")
        self.start_node()
        self.assert_only_the_masked_warning_arrives(DECODE_TENCENT)
        url, authorization, _ = self.cloud.requests[1]
        self.assertEqual(url, f"http://127.0.0.1:{self.cloud.server_port}/structuredlog?topic_id=game")
        self.assertIn("q-ak=ann&", authorization)
