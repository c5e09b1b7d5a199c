"""The link handshake, in which two nodes identify each other, prove that they know the secret and agree on keys.

A link is a TCP connection between two nodes. It carries frames in one direction only, from the node that opened it (the
*dialler*) to the node that accepted it (the *acceptor*). Two nodes therefore need two links, and each dials the other.
Every frame starts with its length, as a little-endian u32. In the handshake, each side sends a *hello*, which
identifies it, and then a *proof* that it knows the cluster's shared secret. These four frames are MessagePack arrays::

    dialler                                                  acceptor
    [1, version, cluster, node, incarnation, boot, to, address, founders, nonce, key, least, purpose, features]  ─▶
                                                       ◀─  its own hello, with ``to`` set to the dialler
    [2, proof]  ─▶                                         HMAC-SHA-256 of the role and both hellos, under the secret
                                                       ◀─  [2, proof]: the link is established
    either side: [3, code, reason, proof]                  refuses and closes the link; the proof may be nil

Refusal codes:

    1  version      There is no protocol version that both nodes support.
    2  cluster      The cluster names differ.
    3  node         The node is not the one that was dialled, or has the dialler's own ID.
    4  incarnation  A known node returned with a different data directory.
    5  secret       The proof is wrong, or only one side has a secret.
    6  protocol     Anything else, such as an unknown, misordered or oversized message.

**Versions.** ``version`` is the newest version that the sender supports, and ``least`` is the oldest (see
``relay.interfaces.link_version``). The link uses the lower of the two nodes' ``version`` values. The handshake itself
is the same in all versions: unknown trailing fields are ignored, and ``features`` lists optional capabilities.

The acceptor compares the versions, and refuses an incompatible dialler only after that has proved the secret. Both
sides can therefore trust what they learn. So that such a dialler goes on to its proof, the acceptor's hello has a
``least`` of 0. A dialler announces the same if it only wants to learn the acceptor's version, and will send nothing.

**Keys.** ``key`` is an ephemeral X25519 public key. If there is no secret, ``key`` is absent and the link is not
encrypted. Otherwise the session keys derive from both the key exchange and the secret. The exchange provides forward
secrecy, and the secret provides authentication. The derivation is below.

**Proofs.** A node shuts down when it is refused with code 4, and does not start when it is refused with code 1, so
those refusals must not be forgeable. If a secret is configured, they have that effect only if they carry a valid proof.

An attacker who obtained a proof could use it to test guesses of the secret. The acceptor therefore sends its own proof
only after it has verified the dialler's proof.

**Changing the secret.** An acceptor that also has a previous secret checks the dialler's proof against both, and
continues with the one that matches. A dialler that is refused with code 5 dials again with its previous secret.

This module generates no randomness. The caller supplies 32 fresh random bytes for each handshake's ephemeral key.

**Derivation.** ``·`` is concatenation, and H is the SHA-256 of the dialler's hello followed by that of the acceptor's,
each without its length. X is the key derivation function of ``docs/reference/transport-protocols.md``::

    proofs  = HMAC-SHA-256(secret, "dialler" · H) and HMAC-SHA-256(secret, "acceptor" · H)
    refusal = HMAC-SHA-256(secret, "refused" · H · reason)           sent only after the dialler's proof
    salt    = HMAC-SHA-256(secret, "records" · H)
    S       = HKDF-Extract(salt, X25519(own key, peer's key))        an all-zero result is rejected
    secrets = X(S, "link dialler", 32) and X(S, "link acceptor", 32)

The proofs cover both public keys, and records do not help in guessing the secret. Data that arrives together with a
proof ends the link. ``purpose`` is 1 for Raft, 2 for messages and 100 for a probe.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from hashlib import sha256
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from relay.errors import RemoteProtocolError
from relay.interfaces.link_version import LINK_VERSION, LINK_VERSION_MIN, REMEDY, is_compatible
from relay.util.node_ids import NodeId
from relay.wire.secure import AES_256_GCM, KEY_BYTES, ChannelKeys, agree, ephemeral_public, expand

ANY_VERSION: Final = 0
"""The value of ``Hello.least`` that lets a node of any version go on with the handshake."""
RAFT: Final = 1
"""The value of ``Hello.purpose`` for a link that carries Raft traffic."""
MESSAGES: Final = 2
"""The value of ``Hello.purpose`` for a link that carries client messages."""
PROBE: Final = 100
"""The value of ``Hello.purpose`` for a connection that only exchanges hellos, and is closed after the handshake."""
PURPOSES: Final = (RAFT, MESSAGES, PROBE)
ANY_NODE: Final = 1 << 62
"""A placeholder for the ID of the dialled node, used when only its address is known. Any node may then respond."""
NONCE_BYTES: Final = 16
HELLO_BYTES_MAX: Final = 2048
"""The maximum frame size during the handshake."""
REASON_LENGTH_MAX: Final = 500

REFUSED_VERSION: Final = 1
REFUSED_CLUSTER: Final = 2
REFUSED_NODE: Final = 3
REFUSED_INCARNATION: Final = 4
REFUSED_SECRET: Final = 5
REFUSED_PROTOCOL: Final = 6


class Hello(msgspec.Struct, array_like=True, tag=1, frozen=True):
    """The first handshake message, which identifies the sender.

    Attributes:
        incarnation: Identifies the sender's data directory.
        boot: A number that changes with each restart of the process.
        address: The address at which the sender can be dialled.
        founders: The IDs of the voting nodes that bootstrapped the cluster. It is empty until the cluster has been
            bootstrapped.
        key, purpose: Filled in by ``Handshake``.
    """

    version: Annotated[int, Meta(ge=0)]
    cluster: Annotated[str, Meta(max_length=255)]
    node: Annotated[int, Meta(ge=1)]
    incarnation: Annotated[bytes, Meta(max_length=16)]
    boot: Annotated[int, Meta(ge=0)]
    to: Annotated[int, Meta(ge=1)]
    address: Annotated[str, Meta(max_length=255)]
    founders: Annotated[tuple[int, ...], Meta(max_length=64)]
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)] | None = None
    least: Annotated[int, Meta(ge=0)] = LINK_VERSION_MIN
    purpose: Annotated[int, Meta(ge=1)] = RAFT
    features: Annotated[tuple[Annotated[str, Meta(max_length=40)], ...], Meta(max_length=32)] = ()


class Proof(msgspec.Struct, array_like=True, tag=2, frozen=True, forbid_unknown_fields=True):
    """Proves that the sender knows the secret."""

    proof: Annotated[bytes, Meta(min_length=32, max_length=32)]


class Refusal(msgspec.Struct, array_like=True, tag=3, frozen=True, forbid_unknown_fields=True):
    """Refuses the link. ``proof``, if present, shows that the sender knows the secret."""

    code: Annotated[int, Meta(ge=0)]
    reason: Annotated[str, Meta(max_length=REASON_LENGTH_MAX)]
    proof: Annotated[bytes, Meta(min_length=32, max_length=32)] | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Hello | Proof | Refusal).decode


class LinkRefused(RemoteProtocolError):
    """The handshake failed.

    Attributes:
        refusal: One of the ``REFUSED_…`` codes.
        by_peer: Whether the peer sent the refusal.
        trusted: Whether the peer has proved the secret, or none is configured.
        proof: The MAC that authenticates this node's refusal to the peer.
    """

    def __init__(
        self, refusal: int, reason: str, *, by_peer: bool = False, trusted: bool = False, proof: bytes | None = None
    ) -> None:
        super().__init__(reason)
        self.refusal = refusal
        self.by_peer = by_peer
        self.trusted = trusted
        self.proof = proof


class Handshake:
    """One side of a link handshake, without I/O.

    Pass frames to ``receive`` until ``done`` is set. ``peer`` is then the other node's hello, and ``take_keys`` returns
    the session keys if there is a secret.

    Args:
        ephemeral: 32 fresh random bytes, or b'' if there is no secret.
        make: Builds this node's hello for the given peer.
        check: Examines the peer's hello, and returns ``(code, reason)`` to refuse it or None to accept it. It is called
            a second time after the peer's proof has been verified.
        secret_for: Given a peer's hello, returns the secret that is shared with that peer. It is needed only if peers
            have different secrets.
        previous_secret_for: Like ``secret_for``, for a second secret that an acceptor also accepts.
    """

    __slots__ = (
        "_build_hello",
        "_check_hello",
        "_dialled_node",
        "_ephemeral",
        "_keys",
        "_previous_secret_for",
        "_purpose",
        "_received_hello",
        "_secret",
        "_secret_for",
        "_sent_hello",
        "done",
        "peer",
    )

    def __init__(
        self,
        secret: bytes,
        ephemeral: bytes,
        make: Callable[[int], Hello],
        check: Callable[[Hello], tuple[int, str] | None],
        dialled: int = 0,
        purpose: int = RAFT,
        secret_for: Callable[[Hello], bytes] | None = None,
        previous_secret_for: Callable[[Hello], bytes] | None = None,
    ) -> None:
        assert len(ephemeral) == (KEY_BYTES if secret else 0)
        self.peer: Hello | None = None
        self.done = False
        self._secret = secret
        self._secret_for = secret_for
        self._previous_secret_for = previous_secret_for
        self._ephemeral = ephemeral
        self._build_hello = make
        self._check_hello = check
        self._dialled_node = dialled  # the node being dialled, or 0 on the accepting side
        self._purpose = purpose
        self._keys: ChannelKeys | None = None
        self._sent_hello = b""  # the two hellos, as they are on the wire
        self._received_hello = b""

    def begin(self) -> bytes:
        """Return the dialler's first frame."""
        return self._encode_own_hello(self._dialled_node)

    def receive(self, frame: bytes) -> bytes | None:
        """Handle a frame and return the reply, if any.

        Raises:
            LinkRefused: If the handshake fails. If this node is the one that refuses, the caller must notify the peer
                with :func:`refusal_frame`.
        """
        try:
            message = _decode(frame)
        except msgspec.DecodeError, RecursionError:
            raise LinkRefused(REFUSED_PROTOCOL, "not a relay link") from None

        if isinstance(message, Refusal):
            raise LinkRefused(message.code, message.reason, by_peer=True, trusted=self._is_authentic(message))
        if isinstance(message, Hello) and self.peer is None:
            return self._receive_hello(message, frame)
        if isinstance(message, Proof) and self.peer is not None and not self.done:
            return self._receive_proof(message)
        raise LinkRefused(REFUSED_PROTOCOL, "a handshake message arrived out of order")

    def take_keys(self) -> ChannelKeys | None:
        """Return the session keys, and erase this object's copy of them.

        Erasing them ensures that an attacker who later reads this process's memory cannot decrypt past traffic.
        """
        keys, self._keys = self._keys, None
        return keys

    def _encode_own_hello(self, to: NodeId) -> bytes:
        hello = self._build_hello(to)
        hello = msgspec.structs.replace(
            hello,
            least=hello.least if self._dialled_node else ANY_VERSION,
            purpose=self._purpose,
            key=ephemeral_public(self._ephemeral) if self._secret else None,
        )
        self._sent_hello = _encode(hello)
        return self._sent_hello

    def _receive_hello(self, hello: Hello, frame: bytes) -> bytes:
        refusal = self._check_purpose_and_node(hello) or self._check_hello(hello)
        if refusal is not None and refusal[0] == REFUSED_INCARNATION and self._secret and not self._dialled_node:
            refusal = None  # do not reveal this before the peer has authenticated
        refusal = refusal or self._check_key(hello)
        if refusal is not None:
            raise LinkRefused(*refusal)

        self.peer = hello
        self._received_hello = frame
        if self._secret and self._secret_for is not None:
            self._secret = self._secret_for(hello)
        if self._dialled_node:
            return _encode(Proof(self._mac(b"dialler")))

        self._purpose = hello.purpose
        return self._encode_own_hello(hello.node)

    def _receive_proof(self, message: Proof) -> bytes | None:
        assert self.peer is not None
        if not self._is_valid_proof(message) and self._previous_secret_for is not None and not self._dialled_node:
            self._secret = self._previous_secret_for(self.peer)
        if not self._is_valid_proof(message):
            raise LinkRefused(REFUSED_SECRET, "the two nodes have different secrets (cluster.secret)")

        if not self._dialled_node and not is_compatible(self.peer.version, self.peer.least):
            raise self._proven_refusal(REFUSED_VERSION, _describe_version_mismatch(self.peer))

        # Check again, because another node with the same ID may have authenticated first.
        code, reason = self._check_hello(self.peer) or (0, "")
        if code == REFUSED_INCARNATION and not self._dialled_node:
            raise self._proven_refusal(code, reason)
        if code:
            raise LinkRefused(code, reason)

        if self._secret:
            # Done last, so that unauthenticated peers cannot make this node compute key exchanges.
            self._keys = self._derive_keys()
        self.done = True
        return None if self._dialled_node else _encode(Proof(self._mac(b"acceptor")))

    def _proven_refusal(self, code: int, reason: str) -> LinkRefused:
        """Return an acceptor's refusal of a dialler that has proved the secret."""
        reason = reason[:REASON_LENGTH_MAX]
        proof = self._mac(b"refused", reason.encode()) if self._secret else None
        return LinkRefused(code, reason, trusted=True, proof=proof)

    def _is_valid_proof(self, message: Proof) -> bool:
        return hmac.compare_digest(message.proof, self._mac(b"acceptor" if self._dialled_node else b"dialler"))

    def _check_purpose_and_node(self, hello: Hello) -> tuple[int, str] | None:
        if hello.purpose not in PURPOSES or (self._dialled_node and hello.purpose != self._purpose):
            return REFUSED_PROTOCOL, f"node {hello.node} wants a link for purpose {hello.purpose}, unknown here"
        if self._dialled_node not in (0, ANY_NODE, hello.node):
            return REFUSED_NODE, f"node {hello.node} answers where node {self._dialled_node} was expected"
        return None

    def _check_key(self, hello: Hello) -> tuple[int, str] | None:
        """Refuse the link if only one side would encrypt it."""
        if self._secret and hello.key is None:
            return REFUSED_SECRET, f"node {hello.node} has no secret, but the other node has one (cluster.secret)"
        if not self._secret and hello.key is not None:
            return REFUSED_SECRET, f"node {hello.node} has a secret, but the other node has none (cluster.secret)"
        return None

    def _derive_keys(self) -> ChannelKeys:
        """Derive the keys for both directions. Raises ``LinkRefused``."""
        assert self.peer is not None and self.peer.key is not None
        try:
            secret = agree(self._ephemeral, self.peer.key, self._mac(b"records"))
        except RemoteProtocolError:
            raise LinkRefused(REFUSED_PROTOCOL, f"node {self.peer.node} sent an invalid public key") from None
        self._ephemeral = b""

        dialler_key = expand(secret, b"link dialler", KEY_BYTES)
        acceptor_key = expand(secret, b"link acceptor", KEY_BYTES)
        sending = dialler_key if self._dialled_node else acceptor_key
        receiving = acceptor_key if self._dialled_node else dialler_key
        return ChannelKeys(AES_256_GCM, sending, receiving, b"")

    def _is_authentic(self, message: Refusal) -> bool:
        if not self._secret:
            return True
        if message.proof is None or self.peer is None:
            return False
        return hmac.compare_digest(message.proof, self._mac(b"refused", message.reason.encode()))

    def _mac(self, label: bytes, more: bytes = b"") -> bytes:
        """Return the HMAC of ``label``, both hellos and ``more``, using the secret as the key."""
        dialler_hello = self._sent_hello if self._dialled_node else self._received_hello
        acceptor_hello = self._received_hello if self._dialled_node else self._sent_hello
        assert dialler_hello and acceptor_hello
        transcript = sha256(dialler_hello).digest() + sha256(acceptor_hello).digest()
        return hmac.digest(self._secret, label + transcript + more, "sha256")


def _describe_version_mismatch(peer: Hello) -> str:
    return (
        f"node {peer.node} speaks version {peer.version} of the link, and the other node version {LINK_VERSION}; "
        f"{REMEDY}"
    )


def refusal_frame(error: LinkRefused) -> bytes:
    """Encode the frame that reports a refusal to the peer."""
    return _encode(Refusal(error.refusal, str(error)[:REASON_LENGTH_MAX], error.proof))
