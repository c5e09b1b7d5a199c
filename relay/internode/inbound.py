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
from relay.errors import RemoteProtocolError
from relay.interfaces import ILocalNode
from relay.internode import codec
from relay.internode.codec import BEGIN, ERROR, RESET, OriginCache, decode_content, iter_records, numbered_record
from relay.internode.device_claims import DeviceClaims, device_record
from relay.internode.peers import PeerNode, PeerNodes
from relay.internode.queries import PendingQueries
from relay.internode.remote_calls import RemoteCalls
from relay.internode.remote_presence import RemotePresence, with_encoded_info
from relay.util.node_ids import NodeId
from relay.wire import internode, kinds
from relay.wire.error_cases import restore_case
from relay.wire.handshake import Members, UserPresence
from relay.wire.internode import Device, DeviceLogin, PresenceQuery, Target
from relay.wire.message import Message

log = Logger()

ANSWERS: Final[dict[str, Any]] = {
    internode.MEMBERS: msgspec.json.Decoder(Members),
    internode.PRESENCE: msgspec.json.Decoder(UserPresence),
    internode.MATCHES: msgspec.json.Decoder(dict[str, Members] | None),
    internode.USERS: msgspec.json.Decoder(list[str]),
}
_TARGET: Final = msgspec.msgpack.Decoder(Target)
_DEVICE_LOGIN: Final = msgspec.json.Decoder(DeviceLogin)
_QUERY: Final = msgspec.msgpack.Decoder(PresenceQuery)
_ANSWER: Final = msgspec.msgpack.Decoder(tuple[str, bytes])
_ERROR: Final = msgspec.msgpack.Decoder(codec.EncodedError)

OnQueueRequest = Callable[[int, str, bytes, Message], object]


class InboundDispatcher:
    """Dispatches each record of an incoming batch to the handler for its type (the ``op`` field)."""

    def __init__(
        self,
        node: NodeId,
        local_node: ILocalNode,
        peers: PeerNodes,
        queries: PendingQueries,
        calls: RemoteCalls,
        claims: DeviceClaims,
        presence: RemotePresence,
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
        self._presence = presence
        self._origins = OriginCache()
        self._targets: dict[bytes, Target] = {}
        self._handlers: dict[int, Callable[[PeerNode, bytes, int, int, int], object]] = {
            codec.EVENT: self._handle_event,
            codec.TARGETED: self._handle_targeted,
            codec.COUNTS: self._handle_counts,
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
        handlers = self._handlers
        source = self._source
        try:
            for op, flags, start, end in iter_records(frame):
                source.node = 0  # clear the previous record's source
                handle = handlers.get(op)
                if handle is None:
                    self.skipped += 1
                else:
                    handle(peer, frame, flags, start, end)
        finally:
            source.node = 0

    # --- messages -------------------------------------------------------------------------------------------------

    def _handle_event(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, realm, event, correlation_id = self._origins.read(frame, start, end)
        if correlation_id:
            _attach_trace_id(event, correlation_id.decode("utf-8", "replace"))

        self._source.node = peer.interest.bit
        reached = 0
        try:
            reached = self._local_node.publish(realm, event)
        except Exception as error:  # noqa: BLE001 - one failed message must not block those after it
            self._record_failure(event, error)

        if number:
            self._calls.link_to(peer).confirm_event(number, reached)

    def _handle_targeted(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, realm, message, packed_target = self._origins.read(frame, start, end)
        target = self._decode_target(packed_target)
        if target.way:
            _attach_trace_id(message, target.way)

        self._source.node = peer.interest.bit
        if target.what == internode.WATCHERS:
            if not self._presence.apply_event(peer.interest.bit, realm, message, target.migrated):
                return
        elif target.what == internode.DEVICE:
            login = decode_content(_DEVICE_LOGIN, message.body)
            self._source.sent_after = peer.last_received_at if login.repeated else peer.sent_after
            device = realm, target.name, target.device or ""
            if self._claims.resolve_conflict(device, peer.node, login.instance):
                is_own_rival = login.instance == self._claims.instance_of(device)
                refusal = errors.Unavailable if is_own_rival else errors.Conflict
                self._send_error(peer, number, message, refusal(f"the device is connecting to node {self._node}"))
                self._repeat_claim(peer, device)  # The refusal may arrive too late.
                return
        elif target.what == internode.DEVICE_SESSION:
            device = realm, target.name, target.device or ""
            if device in self._claims:
                # A session of this device is about to start here, and that node missed the claim.
                self._repeat_claim(peer, device)

        try:
            result = self._local_node.tell(realm, target, message)
        except Exception as error:  # noqa: BLE001 - one failed message must not block those after it
            self._send_error(peer, number, message, error)
            return

        if type(result) is tuple:  # fast path: 0.5 us faster than checking for a Deferred
            self._send_counts(peer, number, *result)
        elif isinstance(result, Deferred):
            result.addCallbacks(
                lambda counts: self._send_counts(peer, number, *_as_pair(counts)),
                lambda failure: self._send_error(peer, number, message, failure.value),
            ).addErrback(self._response_failed)

    def _repeat_claim(self, peer: PeerNode, device: Device) -> None:
        login = DeviceLogin(self._claims.instance_of(device), repeated=True)
        self._peers.batcher.send(peer, device_record(device, login))

    def _decode_target(self, packed: bytes) -> Target:
        target = self._targets.get(packed)
        if target is None:
            try:
                target = _TARGET.decode(packed)
            except msgspec.DecodeError as error:
                raise RemoteProtocolError(f"a target that cannot be read: {error}") from None
            is_rival = target.what == internode.DEVICE_SESSION
            has_id = target.offer or target.withdrawn_offer
            if is_rival or has_id or target.journal_entry or target.session_id or target.move or target.credential:
                return target  # used only once, so not worth caching
            if len(self._targets) >= codec.CACHED_ORIGINS_MAX:
                self._targets.clear()
            self._targets[packed] = target
        return target

    def _send_counts(self, peer: PeerNode, number: int, addressed: int, reached: int) -> None:
        if number:
            self._calls.link_to(peer).send_counts(number, addressed, reached)

    def _send_error(self, peer: PeerNode, number: int, message: Message, error: BaseException) -> None:
        if not isinstance(error, errors.RelayError):
            self._record_failure(message, error)
            error = errors.InternalError()
        if number:
            record = numbered_record(codec.ANSWER, number, codec.encode_error(error), ERROR)
            self._peers.batcher.send(peer, record)

    def _record_failure(self, message: Message, error: BaseException) -> None:
        self.failed += 1
        if not isinstance(error, errors.RelayError):
            log.failure("{message} from another node failed", failure=Failure(error), message=message.describe())

    def _response_failed(self, failure: Failure) -> None:
        log.failure("answering another node failed", failure=failure)

    def _handle_counts(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        for number, addressed, reached in codec.read_counts(frame, start, end):
            self._queries.counts_received(peer.interest.bit, number, addressed, reached)

    # --- queries --------------------------------------------------------------------------------------------------

    def _handle_query(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, packed = codec.read_number(frame, start, end)
        query = decode_content(_QUERY, packed)

        def answer(result: Any) -> None:
            if isinstance(result, errors.RelayError):
                self._send_error(peer, number, Message(0, query.name), result)
            else:
                # Sent as JSON, because that is how member info is stored.
                content = (query.what, msgspec.json.encode(result))
                self._peers.batcher.send(peer, numbered_record(codec.ANSWER, number, content))

        try:
            self._local_node.ask(query, answer)
        except errors.RelayError as error:
            answer(error)

    def _handle_answer(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, packed = codec.read_number(frame, start, end)
        answer: Any
        if flags & ERROR:
            answer = codec.decode_error(decode_content(_ERROR, packed))
        else:
            kind, text = decode_content(_ANSWER, packed)
            if kind not in ANSWERS:
                raise RemoteProtocolError(f"an answer to an unknown query {kind!r}")
            answer = decode_content(ANSWERS[kind], text)
            if isinstance(answer, Members):
                answer = _with_encoded_infos(answer)
            elif isinstance(answer, dict):
                answer = {name: _with_encoded_infos(listing) for name, listing in answer.items()}
        self._queries.answer_received(peer.interest.bit, number, answer)

    # --- calls ----------------------------------------------------------------------------------------------------

    def _handle_call(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, realm, message, packed = self._origins.read(frame, start, end)
        self._source.node = peer.interest.bit
        target = self._decode_target(packed)
        if target.way:
            _attach_trace_id(message, target.way)
        self._calls.call_received(peer, number, realm, target, message)

    def _handle_reply(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, _, reply, error_case = self._origins.read(frame, start, end)
        restore_case(reply, error_case)
        self._calls.reply_received(peer, number, reply)

    def _handle_call_part(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        number, _, message, _ = self._origins.read(frame, start, end)
        self._calls.part_received(peer, number, message)

    # --- queues ---------------------------------------------------------------------------------------------------

    def register_queue_handlers(
        self, on_request: OnQueueRequest, on_reply: Callable[[int, str, Message], object]
    ) -> None:
        """Register the handlers for queue records.

        Args:
            on_request: Handles a request for a queue that this node leads. It receives the sending node, the realm, the
                encoded request and the message.
            on_reply: Handles a response from a queue's leader. It receives the sending node, the session ID and the
                message.
        """

        def handle_request(peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
            _, realm, message, packed = self._origins.read(frame, start, end)
            try:
                on_request(peer.node, realm, packed, message)
            except RemoteProtocolError:
                raise
            except Exception as error:  # noqa: BLE001 - one request fails, and not the link
                self._record_failure(message, error)

        def handle_reply(peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
            _, _, message, session = self._origins.read(frame, start, end)
            on_reply(peer.node, session.decode("ascii", "replace"), message)

        self._handlers |= {codec.QUEUE_REQUEST: handle_request, codec.QUEUE_REPLY: handle_reply}

    # --- other record types -------------------------------------------------------------------------------------------

    def register_record_handler(self, op: int, on_record: Callable[[int, int, memoryview], object]) -> None:
        """Register ``on_record(node, number, content)`` as the handler for records of type ``op``."""

        def handle(peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
            on_record(peer.node, *codec.read_number(frame, start, end))

        self._handlers[op] = handle

    # --- interest exchange ------------------------------------------------------------------------------------------

    def _handle_interest(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        version, changes = codec.read_interest(frame, start, end)
        self._peers.interest_received(peer, version, changes, bool(flags & RESET))

    def _handle_interest_ack(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        self._peers.ack_received(peer, codec.read_interest_ack(frame, start, end), bool(flags & BEGIN))

    def _handle_peer_info(self, peer: PeerNode, frame: bytes, flags: int, start: int, end: int) -> None:
        self._peers.info_received(peer, codec.read_peer_info(frame, start, end))


def _with_encoded_infos(listing: Members) -> Members:
    return Members(listing.count, tuple(map(with_encoded_info, listing.members)))


def _attach_trace_id(message: Message, correlation_id: str) -> None:
    """Attach the trace ID from the sending node, so that the message can be traced here too."""
    message.fields = {**(message.fields or {}), kinds.FOLLOWED: correlation_id}


def _as_pair(counts: int | tuple[int, int]) -> tuple[int, int]:
    """Return the numbers of sessions addressed and reached, which may be given as one."""
    return (counts, counts) if isinstance(counts, int) else counts
