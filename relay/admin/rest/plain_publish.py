"""Serves the API's most frequent request without the layers that the other operations need.

A plain publication has a channel, a JSON body and perhaps ``realm``, ``idempotency_key`` and ``count``. Its response is
the same as from ``RestApi``, which handles every other request, including all malformed and misdirected ones.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from twisted.python.failure import Failure

from relay import errors
from relay.admin.auth import ApiKeyAuthenticator, with_trace_context
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.messages import published_of
from relay.admin.rest import problems
from relay.admin.schema.messages import PlainPublish, request_decoder
from relay.dialects.payloads import is_json
from relay.http.message import Response
from relay.http.request import Request
from relay.wire import kinds
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.http.site import ShortcutResult

JSON_MEDIA_TYPES: Final = (b"application/json", b"", b"application/x-www-form-urlencoded")


_decode: Final = request_decoder(PlainPublish).decode
_encode: Final = msgspec.json.Encoder().encode


class PlainPublishing:
    """Provides the ``ShortcutRoute.shortcut`` functions of the routes that publish."""

    def __init__(self, dispatcher: AdminDispatcher, keys: ApiKeyAuthenticator) -> None:
        self._dispatcher = dispatcher
        self._keys = keys

    def serve_request(self, request: Request, data: bytes) -> ShortcutResult:
        """Serve ``POST publish``."""
        caller = self._keys.cached_caller(request)
        if caller is None or request.query or request.media_type not in JSON_MEDIA_TYPES:
            return None
        try:
            plain = _decode(data)
            body = _encode(plain.body)
            if plain.realm:
                caller = caller.in_realm(plain.realm)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError, errors.RelayError:
            return None
        fields: Fields | None = {kinds.IDEMPOTENCY_KEY: plain.idempotency_key} if plain.idempotency_key else None
        flags = 0 if plain.count else kinds.NO_COUNT
        return self._publish(request, caller, Message(kinds.PUBLISH, plain.channel, body, kinds.JSON, flags, 0, fields))

    def serve_shorthand(self, request: Request, data: bytes) -> ShortcutResult:
        """Serve ``POST publish/CHANNEL``."""
        caller = self._keys.cached_caller(request)
        if caller is None or request.query or request.media_type not in JSON_MEDIA_TYPES or not is_json(data):
            return None
        return self._publish(request, caller, Message(kinds.PUBLISH, request.rest, data, kinds.JSON))

    def _publish(self, request: Request, caller: Caller, frame: Message) -> ShortcutResult:
        try:
            receipt = self._dispatcher.publish(frame, with_trace_context(caller, request))
        except errors.RelayError as error:
            return problems.from_error(error)
        realm = caller.realm or "default"
        if isinstance(receipt, dict):
            return _encode_reply(receipt, realm)
        return receipt.addCallbacks(_encode_reply, _error_response, callbackArgs=(realm,))


def _encode_reply(reply: Fields, realm: str) -> bytes:
    if len(reply) == 1 and realm == "default":  # Fast path: the channel has no history, and all nodes were reached.
        return b'{"reached":%d}\n' % reply[kinds.REACHED]
    return _encode(published_of(reply, realm)) + b"\n"


def _error_response(failure: Failure) -> Response:
    failure.trap(errors.RelayError)
    assert isinstance(failure.value, errors.RelayError)
    return problems.from_error(failure.value)
