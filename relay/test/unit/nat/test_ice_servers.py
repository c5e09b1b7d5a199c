"""Tests for the STUN and TURN URLs that a node advertises, and for its address proofs. No packet is sent."""

import msgspec
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.nat.address_proofs import LIFETIME_S, AddressProofs
from relay.node.checks.listeners import check_turn
from relay.node.checks.warnings import notes
from relay.node.nat.ice_urls import stun_urls, turn_urls

HOST = "93.184.0.1"
BEHIND_NAT = {"addresses": ["10.0.0.5"], "public_address": HOST}
UDP = {"address": "udp:0.0.0.0:3478", "transport": "stun"}
TLS = {"address": "tcp:443", "transport": "stun", "tls": {"certificate": "cert.pem", "key": "key.pem"}}


def config_with(listener=UDP, **direct):
    return msgspec.convert({"listeners": [listener], "direct": direct}, Config)


def urls_of(listener, **direct):
    config = config_with(listener, **direct)
    return [*stun_urls(config.direct, config.listeners), *turn_urls(config.direct, config.listeners)]


class UrlTests(SynchronousTestCase):
    def test_public_host_takes_precedence(self):
        urls = urls_of(UDP, turn=BEHIND_NAT, public_host="node.test")
        self.assertEqual(urls, ["stun:node.test:3478", "turn:node.test:3478?transport=udp"])

    def test_public_turn_address_is_the_default(self):
        for turn in (BEHIND_NAT, {"addresses": [HOST]}):
            self.assertEqual(urls_of(UDP, turn=turn), [f"stun:{HOST}:3478", f"turn:{HOST}:3478?transport=udp"])

    def test_private_address_is_not_advertised(self):
        self.assertEqual(urls_of(UDP, turn={"addresses": ["10.0.0.5"]}), ["stun::3478", "turn::3478?transport=udp"])

    def test_tls_gets_no_ip_address(self):
        self.assertEqual(urls_of(TLS, turn=BEHIND_NAT), ["turns::443?transport=tcp"])

    def test_listener_on_other_addresses_gets_no_default(self):
        for address in ("udp:10.0.0.6:3478", "udp:[::]:3478"):
            self.assertIn("stun::3478", urls_of({**UDP, "address": address}, turn=BEHIND_NAT))


class SettingTests(SynchronousTestCase):
    def test_external_server_needs_one_kind_of_credentials(self):
        for credentials in ({}, {"username": "ann"}, {"secret": "s", "username": "ann", "password": "p"}):
            config = config_with(turn_servers=[{"urls": ["turn:turn.test"], **credentials}])
            (problem,) = check_turn(config)
            self.assertIn("either secret, or username and password", problem)

    def test_turn_url_without_credentials_causes_a_warning(self):
        warnings = [text for text, is_warning in notes(config_with(ice_servers=["turn:turn.test"])) if is_warning]
        self.assertIn("use direct.turn_servers", " ".join(warnings))


class AddressProofTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.proofs = AddressProofs(requests=None, clock=self.clock.seconds)
        self.proof = self.proofs.issue(b"call", HOST)

    def is_valid(self, call_id=b"call", host=HOST):
        return self.successResultOf(self.proofs.verify(call_id, host, self.proof))

    def test_proof_is_bound_to_its_call_and_host(self):
        self.assertTrue(self.is_valid())
        self.assertFalse(self.is_valid(call_id=b"other"))
        self.assertFalse(self.is_valid(host="93.184.0.2"))

    def test_proof_expires(self):
        self.clock.advance(LIFETIME_S + 1)
        self.assertFalse(self.is_valid())

    def test_truncated_proof_is_rejected(self):
        self.proof = self.proof[:-1]
        self.assertFalse(self.is_valid())
