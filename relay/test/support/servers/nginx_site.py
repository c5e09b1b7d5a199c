"""The project of ``relay init`` and Celery's guide, live behind Debian's nginx on production's own ports."""

import contextlib
import json
import resource
import socket
import time

import jwt
import yaml
from click.testing import CliRunner

from relay.cli.main import cli
from relay.test.support.fixtures.listener import request_head
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers.celery_site import guide_config
from relay.test.support.servers.nginx_host import NAME, NginxHost
from relay.test.support.servers.node_process import NodeProcess
from relay.wire import kinds
from relay.wire.websocket import TEXT, client_frame

MASK = b"abcd"
PING_INTERVAL_S = 20
"""nginx closes a WebSocket that has been quiet for a minute, and a crowd can take longer than that to log in."""


def receive_until(client, expected):
    """Read until ``expected`` has arrived. Raises ``ConnectionError`` if the connection ends first."""
    received = b""
    while expected not in received:
        more = client.recv(4096)
        if not more:
            raise ConnectionError(f"closed after {received!r}")
        received += more
    return received


def upgrade(client, path, subprotocol):
    """Turn a connection into a WebSocket. Raises ``ConnectionError`` if that is refused."""
    client.sendall(request_head(path, subprotocol))
    response = receive_until(client, b"\r\n\r\n")
    if not response.startswith(b"HTTP/1.1 101 "):
        raise ConnectionError(response)


class NginxSite:
    """A site on one host that runs until the test ``case`` ends. nginx has one worker, and Debian's limits.

    Attributes:
        host: The machine of nginx and the node. The calling thread is on its network.
    """

    def __init__(self, case):
        self._case = case
        self.host = case.enterContext(contextlib.closing(NginxHost()))
        self._generated = self.host.folder / "production"
        self._generate()
        self._start_node()
        # With a worker for each core, the limits would depend on the machine.
        self.host.edit_main_file("worker_processes auto;", "worker_processes 1;")
        self.host.start()
        self.host.reload_with("sh production/install-nginx.sh production/nginx.conf")

    def count_websockets(self, count_max):
        """Log users in until one fails, and return how many of them can then use their WebSockets at the same time."""
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._case.addCleanup(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))

        context = self.host.tls_context()
        secret = (self._generated / "secrets/auth.jwt.own.secret").read_text()
        clients = []
        pinged_at = time.monotonic()
        with contextlib.ExitStack() as sockets:
            with contextlib.suppress(OSError):
                for number in range(count_max):
                    connection = sockets.enter_context(socket.create_connection(("127.0.0.1", 443), TIMEOUT_S))
                    client = sockets.enter_context(context.wrap_socket(connection))
                    upgrade(client, "/ws", kinds.SUBPROTOCOL_JSON)
                    token = jwt.encode({"sub": f"user{number}", "exp": 2**32}, jwt.Key.load(secret, "HS256"))
                    _exchange(client, {"kind": "hello", "body": {"token": token}}, b'"welcome"')
                    clients.append(client)
                    if time.monotonic() - pinged_at > PING_INTERVAL_S:
                        pinged_at = time.monotonic()
                        _ping_all(clients)
            _ping_all(clients)
        return len(clients)

    def _generate(self):
        file = self.host.folder / "relay.yaml"
        _run_relay("init", str(file))
        project = yaml.safe_load(file.read_text())
        project["auth"]["static"] = guide_config()["auth"]["static"]
        project["timing"] = {"heartbeat_s": 300}  # The clients of count_websockets answer no heartbeats.
        file.write_text(yaml.safe_dump(project))

        self._generated.mkdir()
        overrides = {"keep": ["auth.static"], "set": {"data": str(self.host.folder / "data")}}
        (self._generated / "overrides.yaml").write_text(yaml.safe_dump(overrides))
        _run_relay("production", str(file), f"--name={NAME}", f"--certificates={self.host.folder}")

    def _start_node(self):
        node = self._case.enterContext(contextlib.closing(NodeProcess()))
        text = (self._generated / "node1.yaml").read_text()
        node.config = yaml.safe_load(text.replace("file: production/", f"file: {self._generated}/"))
        node.web = 8080
        node.inside = lambda command: ["env", *command]  # A forked node would be on the runner's network.
        node.start()


def _exchange(client, frame, answer):
    client.sendall(client_frame(TEXT, json.dumps(frame).encode(), MASK))
    receive_until(client, answer)


def _ping_all(clients):
    for client in clients:
        _exchange(client, {"kind": "ping"}, b'"pong"')


def _run_relay(*arguments):
    result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
    assert not result.return_value, result.output
