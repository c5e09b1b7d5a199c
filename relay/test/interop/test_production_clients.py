"""Clients that reach a node through the nginx of ``relay production``: crowds, quiet MQTT devices and Celery."""

import json
import socket

from kombu import Connection
from kombu.exceptions import OperationalError
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.production.host_files import render_nginx
from relay.cli.production.nginx_steps import celery_step
from relay.cli.production.site import Site
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers.celery_site import PASSWORD, CelerySite, guide_config
from relay.test.support.servers.front_proxy import PROXY_EXAMPLES, start_nginx, start_tls_proxy, without_tls
from relay.test.support.servers.nginx_host import NAME
from relay.test.support.servers.nginx_site import MASK, NginxSite, receive_until, upgrade
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port
from relay.wire import kinds
from relay.wire.websocket import BINARY, client_frame

# MQTT 3.1.1, with a clean session, a keep-alive of an hour, and a client ID that the node chooses.
CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x0e\x10\x00\x00"
CONNACK = b"\x20\x02\x00\x00"
PINGREQ = b"\xc0\x00"
PINGRESP = b"\xd0\x00"


class SiteTests(SynchronousTestCase):
    def test_printed_steps_admit_more_clients_than_debian_does(self):
        """Debian's 768 connections suffice for 384 clients, and its 1,024 descriptors for 512."""
        site = NginxSite(self)
        site.host.raise_limits()
        self.assertEqual(site.count_websockets(550), 550)

    def test_celery_runs_a_task_with_the_printed_url(self):
        certificate = NginxSite(self).host.certificate
        _, url = celery_step(Site(name="127.0.0.1"))
        url = url.replace("USER:PASSWORD", f"shop-celery:{PASSWORD}").replace("PREFIX", "shop.celery")
        site = self.enterContext(CelerySite(url, broker_use_ssl={"ca": str(certificate)}))
        # The sender is a process too, because this one's background loop is on another network.
        worker = site.spawn("worker", "--concurrency=1", "--without-mingle")
        label = "a" * 100_000  # This exceeds what the project allows its users.
        site.spawn("call", "record", f"--args={json.dumps([label])}")
        worker.wait_until(lambda: site.runs() == [label])


class CeleryUrlTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess(guide_config())
        self.addCleanup(self.node.close)

    def connection(self, scheme, *ports, **options):
        urls = [f"{scheme}://shop-celery:{PASSWORD}@127.0.0.1:{port}/shop.celery" for port in ports]
        return self.enterContext(Connection(";".join(urls), connect_timeout=TIMEOUT_S, **options))

    def assert_carries(self, connection, body="hello"):
        connection.ensure_connection(max_retries=0)
        with connection.SimpleQueue("mail", no_ack=True) as queue:
            queue.put(body)
            self.assertTrue(queue.get(timeout=TIMEOUT_S).payload == body)

    def test_websocket_without_tls_skips_a_node_that_is_down(self):
        self.node.start()
        self.assert_carries(self.connection("relay-ws", free_port(), self.node.web))

    def test_large_message_passes_nginx(self):
        port, certificate = start_tls_proxy(self, self.node.start())
        self.assert_carries(self.connection("relay-wss", port, ssl={"ca": certificate}), "a" * 700_000)

    def test_certificate_is_verified(self):
        port, _ = start_tls_proxy(self, self.node)
        with self.assertRaisesRegex(OperationalError, "certificate"):
            self.connection("relay-wss", port).ensure_connection(max_retries=0)

    def test_ssl_setting_is_not_ignored_with_the_plain_scheme(self):
        port, certificate = start_tls_proxy(self, self.node.start())
        self.assert_carries(self.connection("relay-ws", port, ssl={"ca": certificate}))

    def test_websocket_can_have_another_path(self):
        self.node.config["listeners"][0]["websocket"] = {"path": "/chat/ws"}
        self.node.start()
        self.assert_carries(
            self.connection("relay-ws", self.node.web, transport_options={"websocket_path": "/chat/ws"})
        )

    def test_path_without_a_slash_is_refused(self):
        with self.assertRaisesRegex(OperationalError, "websocket_path is 'ws'"):
            self.connection("relay-ws", self.node.web, transport_options={"websocket_path": "ws"}).connect()

    def test_copy_of_a_connection_has_the_default_port_of_its_scheme(self):
        for scheme, port in (("relay", 8000), ("relays", 8000), ("relay-ws", 80), ("relay-wss", 443)):
            self.assertEqual(Connection(f"{scheme}://127.0.0.1/shop.celery").clone().port, port, scheme)


class QuietMqttTests(SynchronousTestCase):
    """nginx's default timeout is shortened from 60 seconds to 5."""

    def setUp(self):
        timing = {"heartbeat_s": 300, "handshake_timeout_s": 300}
        self.node = NodeProcess({"auth": {"allow_anonymous": True}, "timing": timing})
        self.addCleanup(self.node.close)
        self.node.start()
        self.port = free_port()

    def open_websocket(self, path, subprotocol):
        client = self.enterContext(socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S))
        upgrade(client, path, subprotocol)
        return client

    def check_only_mqtt_outlasts_the_timeout(self, text, replacements):
        start_nginx(self, f"proxy_read_timeout 5s;\n{text}", replacements, self.port)
        devices = []
        for path, subprotocol in (("/mqtt", "mqtt"), ("/mqtt", ""), ("/", "mqtt"), ("/any?a=1", "other, mqttv3.1")):
            device = self.open_websocket(path, subprotocol)
            device.sendall(client_frame(BINARY, CONNECT, MASK))
            receive_until(device, CONNACK)
            devices.append(device)

        # This one has been silent for the shortest time, so without an exception for MQTT it would be closed last.
        other = self.open_websocket("/ws", kinds.SUBPROTOCOL_JSON)
        self.assertEqual(other.recv(1), b"")
        for device in devices:
            device.sendall(client_frame(BINARY, PINGREQ, MASK))
            receive_until(device, PINGRESP)

    def test_file_for_one_node(self):
        text = render_nginx(NAME, "", [f"127.0.0.1:{self.node.web}"])
        self.check_only_mqtt_outlasts_the_timeout(text, without_tls(self.port))

    def test_file_for_several_nodes_with_one_down(self):
        text = render_nginx(NAME, "", [f"127.0.0.1:{free_port()}", f"127.0.0.1:{self.node.web}"])
        self.check_only_mqtt_outlasts_the_timeout(text, without_tls(self.port))

    def test_example_of_the_manual(self):
        ports = {"listen 80;": f"listen 127.0.0.1:{self.port};", "127.0.0.1:8080": f"127.0.0.1:{self.node.web}"}
        self.check_only_mqtt_outlasts_the_timeout((PROXY_EXAMPLES / "nginx.conf").read_text(), ports)
