"""Receives a node's log from ``log.otlp``, and sends it to Alibaba Cloud or Tencent Cloud through the vendor's SDK.

The node has already applied its log levels and masked credentials. It also keeps the entries during an outage, so this
program needs no queue: it answers each request once the service has.
"""

import argparse
import json
import os
import socket
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer

from aliyun import log as aliyun
from tencentcloud.log import logclient as tencent
from tencentcloud.log.cls_pb2 import LogGroupList
from tencentcloud.log.logexception import LogException as TencentError

REQUEST_BYTES_MAX = 5_000_000
SOURCE = socket.gethostname()


def require_variable(name):
    if name not in os.environ:
        raise SystemExit(f"set the environment variable {name}")
    return os.environ[name]


class Aliyun:
    """Alibaba Cloud's Simple Log Service."""

    def __init__(self, endpoint, key_id, key_secret):
        self.client = aliyun.LogClient(endpoint, key_id, key_secret, source=SOURCE)
        self.project = require_variable("LOGS_PROJECT")
        self.store = require_variable("LOGS_STORE")

    def send(self, entries):
        items = []
        for time_ns, fields in entries:
            seconds, nanoseconds = divmod(time_ns, 1_000_000_000)
            items.append(aliyun.LogItem(seconds, list(fields.items()), nanoseconds))
        self.client.put_logs(aliyun.PutLogsRequest(self.project, self.store, source=SOURCE, logitems=items))


class Tencent:
    """Tencent Cloud's Cloud Log Service."""

    def __init__(self, endpoint, key_id, key_secret):
        self.client = tencent.LogClient(endpoint, key_id, key_secret, source=SOURCE)
        self.topic = require_variable("LOGS_TOPIC")

    def send(self, entries):
        groups = LogGroupList()
        group = groups.logGroupList.add(source=SOURCE)
        for time_ns, fields in entries:
            contents = [{"key": key, "value": value} for key, value in fields.items()]
            group.logs.add(time=time_ns // 1_000_000, contents=contents)
        self.client.put_log_raw(self.topic, groups)


def read_entries(request):
    """Yield the time in nanoseconds and the fields of each entry in one of relay's OTLP requests."""
    for resource in request["resourceLogs"]:
        node = read_attributes(resource["resource"])
        for scope in resource["scopeLogs"]:
            for record in scope["logRecords"]:
                fields = {
                    "node": node.get("service.instance.id", ""),
                    "level": record["severityText"],
                    "logger": scope["scope"]["name"],
                    "message": record["body"]["stringValue"],
                    # The services restrict the names of fields, so the entry's own are sent as one JSON object.
                    "fields": json.dumps(read_attributes(record), ensure_ascii=False),
                }
                yield int(record["timeUnixNano"]), fields


def read_attributes(owner):
    """Return OTLP attributes as a dictionary. OTLP wraps each value, as in ``{"stringValue": "tea"}``."""
    return {each["key"]: value for each in owner["attributes"] for value in each["value"].values()}


class OtlpHandler(BaseHTTPRequestHandler):
    timeout = 60

    def do_POST(self):
        size = int(self.headers.get("Content-Length", 0))
        if self.headers["Content-Type"] != "application/json" or not 0 < size <= REQUEST_BYTES_MAX:
            self.respond(HTTPStatus.BAD_REQUEST, f"expected JSON of at most {REQUEST_BYTES_MAX} bytes")
            return

        request = json.loads(self.rfile.read(size))
        try:
            self.server.service.send(read_entries(request))
        except (aliyun.LogException, TencentError) as error:
            # relay logs the cause. It drops the entries after the status 400, and sends them again after 503.
            is_invalid = error.resp_status in (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            status = HTTPStatus.BAD_REQUEST if is_invalid else HTTPStatus.SERVICE_UNAVAILABLE
            self.respond(status, f"{error.get_error_code()}: {error.get_error_message()}")
        else:
            self.respond(HTTPStatus.OK)

    def respond(self, status, text=""):
        body = text.encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)


def main():
    services = {"aliyun": Aliyun, "tencent": Tencent}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("service", choices=services)
    parser.add_argument("endpoint", help="the service's URL for your region")
    parser.add_argument("--port", type=int, default=4318, help="the port in the node's log.otlp.url")
    options = parser.parse_args()

    key_id = require_variable("LOGS_KEY_ID")
    key_secret = require_variable("LOGS_KEY_SECRET")
    service = services[options.service](options.endpoint, key_id, key_secret)
    with HTTPServer(("127.0.0.1", options.port), OtlpHandler) as server:
        server.service = service
        print(f"listening on 127.0.0.1:{options.port}", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
