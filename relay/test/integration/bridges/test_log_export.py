"""Tests for log export over real sockets."""

from __future__ import annotations

import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.servers.node_process import NodeProcess


class Collector(BaseHTTPRequestHandler):
    """Fails the first request, and records the others."""

    def do_POST(self):
        (logs,) = json.loads(self.rfile.read(int(self.headers["content-length"])))["resourceLogs"]
        self.server.keys.append(self.headers["x-key"])
        if len(self.server.keys) > 1:
            for scope in logs["scopeLogs"]:
                self.server.texts += [record["body"]["stringValue"] for record in scope["logRecords"]]
        self.send_response(200 if len(self.server.keys) > 1 else 503)
        self.end_headers()

    def log_message(self, *arguments):
        pass


class LogExportTests(SynchronousTestCase):
    def test_log_reaches_both_destinations_despite_interruptions(self):
        collector = ThreadingHTTPServer(("127.0.0.1", 0), Collector)
        collector.keys = []
        collector.texts = []
        threading.Thread(target=collector.serve_forever, args=(0.05,), daemon=True).start()
        self.addCleanup(collector.server_close)
        self.addCleanup(collector.shutdown)
        syslog = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(syslog.close)
        syslog.settimeout(60)
        url = f"http://127.0.0.1:{collector.server_port}/v1/logs"
        otlp = {"url": url, "headers": [{"name": "X-Key", "value": "k"}]}
        node = NodeProcess({"log": {"syslog": {"address": f"tcp://127.0.0.1:{syslog.getsockname()[1]}"}, "otlp": otlp}})
        self.addCleanup(node.close)
        node.start()

        def read_until(text):
            connection = syslog.accept()[0]
            data = b""
            with connection:
                connection.settimeout(60)
                while text not in data:
                    chunk = connection.recv(65_536)
                    self.assertTrue(chunk, data)
                    data += chunk
            return data

        self.assertRegex(read_until(b"log.otlp: the log is being sent again"), rb"<30>1 [^<]* is running")
        node.wait_until(lambda: node.metrics()['relay_log_records_total{destination="otlp",outcome="sent"}'] > 0)
        self.assertEqual(node.stop(), 0)
        last = node.log.splitlines()[-1].partition(": ")[2]
        read_until(last.encode())
        self.assertEqual(set(collector.keys), {"k"})
        lines = [line.partition(": ")[2] for line in node.log.splitlines() if line[:4].isdigit()]
        first = next(index for index, line in enumerate(lines) if line.startswith("listening on"))
        self.assertEqual(sorted(collector.texts), sorted(lines[first:]))
