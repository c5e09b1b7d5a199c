"""Tests for the clients' addresses in a node's registry entry."""

from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.registries.base import METADATA_CHARS_MAX, Instance, parse_instance, record_of
from relay.config import Listener, WebSocket
from relay.config.tls import Tls
from relay.node.bridges.client_addresses import client_addresses


def urls_of(address, *protocols, host="192.0.2.1", port=0, is_host_configured=False, announced=(), **settings):
    listener = Listener(address=address, protocols=protocols or ("relay",), **settings)
    return client_addresses([(listener, port)], host, is_host_configured=is_host_configured, announced=announced)


class AddressTests(SynchronousTestCase):
    def test_each_protocol_has_its_scheme(self):
        self.assertEqual(
            urls_of("tcp:443", "mqtt", "websocket", "http", tls=Tls(certificate="node.pem", key="node.key")),
            {
                "mqtt": ("tls://192.0.2.1:443",),
                "websocket": ("wss://192.0.2.1:443/ws",),
                "http": ("https://192.0.2.1:443",),
            },
        )

    def test_protocol_that_needs_websocket_has_its_url(self):
        urls = urls_of("tcp:80", "mqtt", "websocket", websocket=WebSocket(required=True))
        self.assertEqual(urls["mqtt"], ("ws://192.0.2.1:80/mqtt",))

    def test_protocol_with_its_own_websocket_path_has_that(self):
        urls = urls_of("tcp:80", "centrifuge", "websocket")
        self.assertEqual(urls["centrifuge"], ("ws://192.0.2.1:80/connection/websocket",))

    def test_datagram_transport_is_the_scheme(self):
        self.assertEqual(urls_of("udp:0.0.0.0:7", transport="kcp", host="::2"), {"relay": ("kcp://[::2]:7",)})

    def test_bound_port_is_used(self):
        self.assertEqual(urls_of("tcp:0", port=4242), {"relay": ("tcp://192.0.2.1:4242",)})

    def test_interface_is_used_unless_the_host_is_configured(self):
        address = "tcp:1:interface=10.0.0.1"
        self.assertEqual(urls_of(address), {"relay": ("tcp://10.0.0.1:1",)})
        self.assertEqual(urls_of(address, is_host_configured=True), {"relay": ("tcp://192.0.2.1:1",)})

    def test_announced_addresses_replace_those_of_relays_protocol(self):
        self.assertEqual(urls_of("tcp:1", announced=["wss://example.com/ws"]), {"relay": ("wss://example.com/ws",)})

    def test_listeners_that_are_not_for_remote_clients_are_left_out(self):
        for address, protocol in (("tcp:1:interface=127.0.0.1", "relay"), ("unix:/run/a", "relay"), ("tcp:1", "admin")):
            self.assertEqual(urls_of(address, protocol), {})


class EntryTests(SynchronousTestCase):
    def test_entry_with_clients_is_still_read(self):
        record = record_of(Instance("h:1", draining=True, clients={"relay": ("tcp://h:2",)}))
        self.assertEqual(parse_instance(record.value), Instance("h:1", draining=True))

    def test_metadata_fits_consuls_limits(self):
        urls = tuple(f"tcp://h:{port}" for port in range(1000, 1100))
        text = record_of(Instance("h:1", clients={"my.protocol": urls})).metadata["clients_my_protocol"]
        self.assertEqual(tuple(text.split(",")), urls[: (METADATA_CHARS_MAX + 1) // len("tcp://h:1000,")])
