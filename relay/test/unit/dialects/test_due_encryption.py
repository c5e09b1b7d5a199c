"""Tests for due's payload encryption, using ciphertexts that due v2.5.8 produced."""

from __future__ import annotations

from base64 import b64decode
from os import urandom

from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.due.protocol.encryption import encryptor_of
from relay.config import Config, Listener
from relay.config.due import Due, DueCluster, DueEncryptor
from relay.errors import RemoteProtocolError
from relay.node.checks.config import problems
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.samples.due_frames import ECC, P256, frame, pem
from relay.wire import kinds
from relay.wire.message import Message


def rsa_key(p, q):
    d = pow(65537, -1, (p - 1) * (q - 1))
    public = rsa.RSAPublicNumbers(65537, p * q)
    return rsa.RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), pow(q, -1, p), public).private_key()


P384 = pem(ec.derive_private_key(7, ec.SECP384R1()))
RSA = pem(rsa_key(2**607 - 1, 2**521 - 1))
VECTORS = (
    (
        DueEncryptor(kind="ecc", private_key=P256),
        "BJ+vAzYJ6+zs/Z/IOgXqvZuNfmpIy1rUjFs6K0UXpdbdPsr0WDkANiI7PRQU/dHXQSKI+p6KNhBWK/2Sn0prjMGcnXpKLjfjLVbj"
        "lVOSN3zh613QRQEQsno2OUgLO/kkcOyVlczTq2q4XAs5v8vIA3A+yg==",
    ),
    (
        DueEncryptor(kind="ecc", private_key=P384, s1="one", s2="two"),
        "BD75pEMBYq40G27PTpI5cLDxFh1C8YIDNnueQcBNkskNV2UDGCr98FnoNKiXtSZs2M8fqmn3Qbv+m3lsKOJWT696gJZbNarFCy96"
        "j+evnzqMS1fqFrhYE7EVE28zNk4csMmN4YOVFq1V3TivM/30bWmTya5nS5N28GTk5qnwrSMScZkUFntrk7zRxE8W36MHK6dC/Myk"
        "iRnP4VhicSQPEi0TNA==",
    ),
    (
        DueEncryptor(kind="rsa", private_key=RSA),
        "NpVoVmY6Br1v4nxBOdlL3lq54BxNpsyHbarKjYFO7Bj18yu1WwFHR0zdjdAnkiInxEKPnKxC2IYNYX2FryjFcOX8DiEOwsRzomHF"
        "w5zAZwpXnOwbn0Jvote7/UPVpCuyAwmlN85pFbHrY1apdO9zhjDM1PoPWlwRBqiVgVkdeZ27OohCC3h9eNdv1X1i",
    ),
    (
        DueEncryptor(kind="rsa", private_key=RSA, padding="oaep", hash="sha1", label="game"),
        "CwrLzHYWU7H712b941YrYmb9n+x4tAUi01HQde0woAU54KoDt/KFk5aA/TENb3k4fQmi7GLlBTaXf3yH6gIC6EsRzow5CW7bfXZV"
        "n1x/H3mNVUQAuu4VTm8+GxnQwkoygxd38nrAJYiY1KyvXxFDlScrQJozxjXxxkDjSix8lFmpia8c69gJQuXiun3i",
    ),
)
"""Settings, and the ciphertext of "hi" in base64."""


class EncryptorTests(SynchronousTestCase):
    def test_ciphertexts_of_due_are_decrypted(self):
        for options, ciphertext in VECTORS:
            self.assertEqual(encryptor_of(options).decrypt(b64decode(ciphertext)), b"hi")

    def test_payloads_of_any_length_round_trip(self):
        for options, _ in VECTORS:
            encryptor = encryptor_of(options)
            for body in (b"", b"x", bytes(range(256)) * 3):
                self.assertEqual(
                    encryptor.decrypt(encryptor.encrypt_for_client(Message(kinds.PUSH, "", body), urandom)), body
                )

    def test_damaged_payloads_are_rejected(self):
        for options, ciphertext in VECTORS:
            data = b64decode(ciphertext)
            # OpenSSL answers a bad PKCS #1 block with arbitrary bytes, so that errors reveal nothing about the key.
            changed = [] if (options.kind, options.padding) == ("rsa", "pkcs1") else [data[:-1] + b"?"]
            for damaged in (data[:1], data[:65], data[:-1], *changed):
                self.assertRaises(RemoteProtocolError, encryptor_of(options).decrypt, damaged)

    def test_payload_size_is_limited(self):
        with self.assertRaisesRegex(RemoteProtocolError, "payload_bytes_max"):
            encryptor_of(ECC).decrypt(bytes(5001))

    def test_clients_can_have_their_own_key(self):
        key = ec.generate_private_key(ec.SECP384R1())
        public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
        server = encryptor_of(replace(ECC, public_key=public))
        client = encryptor_of(replace(ECC, private_key=pem(key)))
        self.assertEqual(client.decrypt(server.encrypt_for_client(Message(kinds.PUSH, "", b"hi"), urandom)), b"hi")
        self.assertEqual(server.decrypt(server.encrypt_for_node(b"hi", urandom)), b"hi")

    def test_unusable_keys_are_reported(self):
        for changes, words in (
            ({"private_key": "key.pem"}, "private_key: expected a private key in PEM"),
            ({"public_key": P256}, "public_key: expected a public key in PEM"),
            ({"kind": "rsa"}, "private_key: expected an RSA key"),
            ({"private_key": pem(ec.derive_private_key(7, ec.SECP521R1()))}, "private_key: expected a key on the"),
        ):
            due = Due(encryptor=replace(ECC, **changes))
            listener = Listener(address="tcp:3553:interface=127.0.0.1", protocols=("due",), due=due)
            cluster = DueCluster(role="node", address="127.0.0.1:4000", clients=due)
            reported = "\n".join(problems(Config(listeners=(listener,), due_cluster=cluster)))
            self.assertIn(f"listeners[0].due.encryptor: {words}", reported)
            self.assertIn(f"due_cluster.clients.encryptor: {words}", reported)


class ListenerTests(FramedCase):
    protocol = "due"

    def options(self):
        return {"due": Due(encryptor=ECC)}

    def test_providers_see_plaintext_and_clients_ciphertext(self):
        self.provide("due.1")
        client = self.door.connect()
        client.feed(frame(b64decode(VECTORS[0][1])))
        self.assertEqual(self.reply(b"hello").body, b"hi")
        reply = self.exchange(client)
        self.assertEqual((reply, encryptor_of(ECC).decrypt(reply[9:])), (frame(reply[9:]), b"hello"))
        self.core.hub.deliver(Message(kinds.PUSH, "due.2", b"news"), [self.core.hub.sessions[self.session()]])
        self.assertEqual(encryptor_of(ECC).decrypt(self.exchange(client)[9:]), b"news")

    def test_undecryptable_payload_closes_the_connection(self):
        self.provide("due.1")
        client = self.door.connect()
        self.exchange(client, frame(b"hi"))
        self.assertEqual((bool(client.ended), self.native.receive(kinds.PULL)), (True, []))
