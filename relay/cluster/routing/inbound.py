"""Decodes the records that other nodes send, and dispatches them to the local core or the routing tables.

If handling one message raises an error, the following messages are still handled. If a record cannot be decoded, the
link is closed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.cluster.routing import codec
from relay.cluster.routing.codec import (
    BEGIN,
    ERROR,
    RESET,
    OriginCache,
    encode,
    message_record,
    numbered_record,
    records_of,
)
from relay.cluster.routing.device_claims import DeviceClaims
from relay.cluster.routing.peers import PeerNode, PeerNodes
from relay.cluster.routing.queries import PendingQueries
from relay.cluster.routing.remote_calls import RemoteCalls
from relay.cluster.routing.remote_presence import RemotePresence, with_encoded_info
from relay.errors import RemoteProtocolError
from relay.interfaces import ILocalNode
from relay.wire import internode, kinds
from relay.wire.handshake import Members, UserPresence
from relay.wire.internode import PresenceQuery, Target
from relay.wire.message import Message

log = Logger(namespace="relay.cluster.messages.arrivals")

ANSWERS: Final[dict[str, Any]] = {
    internode.MEMBERS: msgspec.json.Decoder(Members),
    internode.PRESENCE: msgspec.json.Decoder(UserPresence),
}
_TARGET: Final = msgspec.msgpack.Decoder(Target)
_QUERY: Final = msgspec.msgpack.Decoder(PresenceQuery)
_ANSWER: Final = msgspec.msgpack.Decoder(tuple[str, bytes])
_ERROR: Final = msgspec.msgpack.Decoder(codec.Error)

OnQueueRequest = Callable[[int, str, bytes, Message], object]


class InboundDispatcher:
    """Dispatches each record of an incoming batch to the handler for its type (the ``op`` field)."""

    def __init__(
        self,
        node: int,
        local_node: ILocalNode,
        peers: PeerNodes,
        queries: PendingQueries,
        calls: RemoteCalls,
        claims: DeviceClaims,
        mirror: RemotePresence,
    ) -> None:
        self._claims = claims
        self._node = node
        self.skipped = 0  # records with an unknown op
        self.failed = 0  # messages whose handling failed
        self._local_node = local_node
        self._source = local_node.source
        self._peers = peers
        self._queries = queries
        self._calls = calls
        self._presence = mirror
        self._origins = OriginCache()
        self._targets: dict[bytes, Target] = {}
        self._table: dict[int, Callable[[PeerNode, bytes, int, int, int], object]] = {
            codec.EVENT: self._handle_event,
            codec.TARGETED: self._handle_targeted,
            codec.COUNTS: self._counts,
            codec.ASK: self._handle_query,
            codec.ANSWER: self._handle_answer,
            codec.INTEREST: self._handle_interest,
            codec.INTEREST_ACK: self._handle_interest_ack,
            codec.PEER_INFO: self._handle_peer_info,
            codec.PULL: self._handle_call,
            codec.REPLY: self._handle_reply,
            codec.CALL_PART: self._handle_call_part,
        }

    def dispatch(self, peer: PeerNode, frame: bytes) -> None:
        """Handle all records of a batch in order. Raises ``RemoteProtocolError``."""
        table, source = self._table, self._source
        try:
            for op, flags, at, end in records_of(frame):
                source.node = 0  # clear the previous record's source
                handle = table.get(op)
                if handle is None:
                    self.skipped += 1
                else:
                    handle(peer, frame, flags, at, end)
        finally:
            source.node = 0

    # --- messages -------------------------------------------------------------------------------------------------

    def _handle_event(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, realm, event, correlation_id = self._origins.read(frame, at, end)
        if correlation_id:
            _follow(event, correlation_id.decode("utf-8", "replace"))
        self._source.node = peer.interest.bit
        reached = 0
        try:
            reached = self._local_node.publish(realm, event)
        except Exception as error:  # noqa: BLE001 - one failed message must not block those after it
            self._fail(event, error)
        if number:
            self._calls.link_to(peer).send_counts([(number, reached, reached)], True)

    def _handle_targeted(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, realm, message, packed = self._origins.read(frame, at, end)
        target = self._target(packed)
        if target.way:
            _follow(message, target.way)
        self._source.node = peer.interest.bit
        if target.what == internode.WATCHERS:
            if not self._presence.apply_event(peer.interest.bit, realm, message, target.migrated):
                return
        elif target.what == internode.DEVICE:
            self._source.sent_after = peer.last_received_at if target.repeated else peer.sent_after
            if self._claims.resolve_conflict((realm, target.name, target.device or ""), peer.node):
                text = f"the device is connecting to node {self._node}"
                self._refuse(peer, number, message, errors.Conflict(text))
                self._peers.batcher.send(peer, _claim(realm, target, message))  # the refusal may arrive too late
                return
        elif target.what == internode.OLDER and (realm, target.name, target.device or "") in self._claims:
            # A session of this device is about to start here, and that node missed the claim.
            self._peers.batcher.send(peer, _claim(realm, target, message))
        try:
            found = self._local_node.tell(realm, target, message)
        except Exception as error:  # noqa: BLE001 - one failed message must not block those after it
            self._refuse(peer, number, message, error)
            return
        if type(found) is tuple:  # fast path: 0.5 us faster than checking for a Deferred
            self._count(peer, number, *found)
        elif isinstance(found, Deferred):
            found.addCallbacks(
                lambda reached: self._count(peer, number, reached, reached),
                lambda failure: self._refuse(peer, number, message, failure.value),
            ).addErrback(self._response_failed)

    def _target(self, packed: bytes) -> Target:
        target = self._targets.get(packed)
        if target is None:
            try:
                target = _TARGET.decode(packed)
            except msgspec.DecodeError as error:
                raise RemoteProtocolError(f"a target that cannot be read: {error}") from None
            if target.move or target.text:
                return target  # used only once, so not worth caching
            if len(self._targets) >= codec.ORIGINS_KNOWN_MAX:
                self._targets.clear()
            self._targets[packed] = target
        return target

    def _count(self, peer: PeerNode, number: int, addressed: int, reached: int) -> None:
        if number:
            peer.counts.append((number, addressed, reached))
            self._peers.batcher.flush_later()

    def _refuse(self, peer: PeerNode, number: int, message: Message, error: BaseException) -> None:
        if not isinstance(error, errors.RelayError):
            self._fail(message, error)
            error = errors.InternalError()
        if number:
            record = numbered_record(codec.ANSWER, number, codec.error_row(error), ERROR)
            self._peers.batcher.send(peer, record)

    def _fail(self, message: Message, error: BaseException) -> None:
        self.failed += 1
        if not isinstance(error, errors.RelayError):
            log.failure("{message} from another node failed", failure=Failure(error), message=message.describe())

    def _response_failed(self, failure: Failure) -> None:
        log.failure("answering another node failed", failure=failure)

    def _counts(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        for number, addressed, reached in codec.read_counts(frame, at, end):
            self._queries.counts_received(peer.interest.bit, number, addressed, reached)

    # --- queries --------------------------------------------------------------------------------------------------

    def _handle_query(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, packed = codec.read_number(frame, at, end)
        query = _read(_QUERY, packed)

        def answer(found: Any) -> None:
            if isinstance(found, errors.RelayError):
                self._refuse(peer, number, Message(0, query.name), found)
            else:
                # Sent as JSON, because that is how member info is stored.
                result = (query.what, msgspec.json.encode(found))
                self._peers.batcher.send(peer, numbered_record(codec.ANSWER, number, result))

        try:
            self._local_node.ask(query, answer)
        except errors.RelayError as error:
            answer(error)

    def _handle_answer(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, packed = codec.read_number(frame, at, end)
        answer: Any
        if flags & ERROR:
            answer = codec.error_of(_read(_ERROR, packed))
        else:
            kind, text = _read(_ANSWER, packed)
            if kind not in ANSWERS:
                raise RemoteProtocolError(f"an answer to an unknown query {kind!r}")
            answer = _read(ANSWERS[kind], text)
            if isinstance(answer, Members):
                answer = Members(answer.count, tuple(map(with_encoded_info, answer.members)))
        self._queries.answer_received(peer.interest.bit, number, answer)

    # --- calls ----------------------------------------------------------------------------------------------------

    def _handle_call(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, realm, message, packed = self._origins.read(frame, at, end)
        self._source.node = peer.interest.bit
        target = self._target(packed)
        if target.way:
            _follow(message, target.way)
        self._calls.call_received(peer, number, realm, target, message)

    def _handle_reply(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, _, reply, _ = self._origins.read(frame, at, end)
        self._calls.reply_received(peer, number, reply)

    def _handle_call_part(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        number, _, message, _ = self._origins.read(frame, at, end)
        self._calls.part_received(peer, number, message)

    # --- queues ---------------------------------------------------------------------------------------------------

    def share_queues(self, on_request: OnQueueRequest, on_reply: Callable[[int, str, Message], object]) -> None:
        """Register the handlers for queue records.

        Args:
            on_request: Handles a request for a queue that this node leads. It receives the sending node, the realm, the
                encoded request and the message.
            on_reply: Handles a response from a queue's leader. It receives the sending node, the session ID and the
                message.
        """

        def handle_request(peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
            _, realm, message, packed = self._origins.read(frame, at, end)
            try:
                on_request(peer.node, realm, packed, message)
            except RemoteProtocolError:
                raise
            except Exception as error:  # noqa: BLE001 - one request fails, and not the link
                self._fail(message, error)

        def handle_reply(peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
            _, _, message, session = self._origins.read(frame, at, end)
            on_reply(peer.node, session.decode("ascii", "replace"), message)

        self._table |= {codec.QUEUE_REQUEST: handle_request, codec.QUEUE_REPLY: handle_reply}

    # --- workers of one node ------------------------------------------------------------------------------------------

    def share_work(self, op: int, on_record: Callable[[int, int, memoryview], object]) -> None:
        """Register ``on_record(node, number, content)`` as the handler for records of type ``op``."""

        def handle(peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
            on_record(peer.node, *codec.read_number(frame, at, end))

        self._table[op] = handle

    # --- interest exchange ------------------------------------------------------------------------------------------

    def _handle_interest(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        version, changes = codec.read_interest(frame, at, end)
        self._peers.interest_received(peer, version, changes, bool(flags & RESET))

    def _handle_interest_ack(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        self._peers.ack_received(peer, codec.read_interest_ack(frame, at, end), bool(flags & BEGIN))

    def _handle_peer_info(self, peer: PeerNode, frame: bytes, flags: int, at: int, end: int) -> None:
        self._peers.info_received(peer, codec.read_peer_info(frame, at, end))


def _claim(realm: str, device: Target, message: Message) -> bytes:
    """Build a record that repeats this node's claim on a device, for a peer that may have missed the claim.

    A claim says that the device is connecting to this node (see ``device_claims``).
    """
    return message_record(realm.encode(), message, encode(Target.for_repeated_claim(device.name, device.device)))


def _follow(message: Message, correlation_id: str) -> None:
    """Attach the trace ID from the sending node, so that the message can be traced here too."""
    message.fields = {**(message.fields or {}), kinds.FOLLOWED: correlation_id}


def _read(decoder: Any, packed: Any) -> Any:
    try:
        return decoder.decode(packed)
    except (msgspec.DecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"a record that cannot be read: {error}") from None
