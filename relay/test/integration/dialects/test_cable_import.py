"""Tests that a node with a listener imported from Cable passes the messages that Cable would, and no others."""

import http.client
import json
import socket

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.compat.cable import importer as cable
from relay.compat.cable.protocol import mapping, packets
from relay.config.imports.source_file import ForeignConfig
from relay.test.support.samples.cable_packets import ACCEPTED, REQUEST, TO_CHANNEL, TO_USER, connect
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

KEY = "a-key-of-the-back-end"
WAIT_S = 60
TO_ALL = packets.encode_packet(packets.MESSAGE, b"\2\0hi")


class ImportedListenerTests(SynchronousTestCase):
    def client(self, port, user):
        client = socket.create_connection(("127.0.0.1", port), WAIT_S)
        self.addCleanup(client.close)
        client.sendall(connect(user))
        self.assertEqual(client.recv(len(ACCEPTED)), ACCEPTED)
        return client

    def test_permissions_allow_the_routes_and_nothing_else(self):
        routes = {kind: {"enabled": True, "resendType": to} for kind, to in enumerate(("user", "channel", "all"))}
        old = {"auth": {"method": "pass"}, "messageRoute": routes, "listeners": [{"network": "tcp", "autoStart": True}]}
        clients, api, _ = cable.convert_settings(ForeignConfig(old))["listeners"]
        port = free_port()
        api_port = free_port()
        node = NodeProcess({"api": {"keys": [{"name": "back", "role": "operate", "hash": hash_of(KEY)}]}})
        node.config["listeners"] += [
            clients | {"address": f"tcp:{port}:interface=127.0.0.1"},
            api | {"address": f"tcp:{api_port}:interface=127.0.0.1"},
        ]
        self.addCleanup(node.close)
        node.start()
        sender = self.client(port, "ann")
        receiver = self.client(port, "u7")
        back_end = http.client.HTTPConnection("127.0.0.1", api_port, timeout=WAIT_S)
        self.addCleanup(back_end.close)
        back_end.request("POST", "/joinChannel", json.dumps({"uid": "u7", "channels": {"c1": ""}}), {"X-API-Key": KEY})
        self.assertEqual(back_end.getresponse().status, 200)
        for packet in (TO_USER, TO_CHANNEL, TO_ALL):
            sender.sendall(packet)
            self.assertEqual(receiver.recv(len(packet)), packet)
        receiver.sendall(REQUEST)
        self.assertEqual(receiver.recv(1024)[4], mapping.STATUS_BY_ERROR[errors.Denied.code])
