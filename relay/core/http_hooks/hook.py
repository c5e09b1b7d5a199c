"""One configured HTTP hook, and the conversion between message bodies and its JSON."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import attrs
import msgspec
from msgspec import UNSET, Raw, UnsetType

from relay.config._http_hooks import HttpHook
from relay.core.http_hooks.endpoint import HttpEndpoint
from relay.core.permissions import intersect
from relay.dialects.payloads import is_json, require_json, text_or_raw
from relay.wire import kinds
from relay.wire._http_hooks import DisconnectRequested, HookFormat, HookRequest, HookResponse
from relay.wire.bodies import decode_body, encode_body

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer


@attrs.frozen
class HookClient:
    """Asks one entry of ``http_hooks`` about sessions' requests."""

    settings: HttpHook
    endpoint: HttpEndpoint
    format: HookFormat

    async def request(
        self, session: Session, name: str = "", body: bytes = b"", codec: int = kinds.RAW
    ) -> HookResponse:
        """Return the application's approval, or raise ``RelayError``. The application may also close the session."""
        return await self.request_as(session, session.identity, session.peer, name, body, codec)

    async def request_as(
        self, session: Session, identity: Identity, peer: IPeer | None, name: str, body: bytes, codec: int
    ) -> HookResponse:
        """Like ``request``, for a login and a connection that the session need not have yet."""
        json_body = UNSET if self.format.uses_base64 else _to_json(body, codec)
        request = HookRequest(
            event=self.settings.event,
            name=name,
            user=identity.acting_user,
            realm=session.realm.name,
            session=session.id,
            address="" if peer is None else peer.address,
            transport="" if peer is None else peer.transport,
            dialect="" if peer is None else peer.dialect,
            meta=identity.meta,
            body=json_body,
            body_base64=body if json_body is UNSET else b"",
        )

        def decode(status: int, response_body: bytes) -> HookResponse:
            response = self.format.decode_response(request.event, status, response_body, session.hub.token_time())
            self.endpoint.warn_of_ignored_fields(response)
            return response

        try:
            return await self.endpoint.post(self.format.encode_request(request), peer, decode, session)
        except DisconnectRequested as error:
            if not session.ended:
                session.close(kinds.KICKED, str(error))
            raise


def find_hook(hooks: Iterable[HookClient], event: str, name: str) -> HookClient | None:
    """Return the first hook for ``event`` that applies to ``name``, or to a part of it if it is a pattern."""
    for hook in hooks:
        if hook.settings.event == event and any(intersect(pattern, name) for pattern in hook.settings.names):
            return hook
    return None


async def request_approval(
    hooks: Iterable[HookClient], session: Session, channel: str, identity: Identity, peer: IPeer | None, data: bytes
) -> HookResponse:
    """Ask the subscribe hook about a channel for which ``http_hook_decides`` is true. Raises ``RelayError``."""
    hook = find_hook(hooks, "subscribe", channel)
    assert hook is not None
    response = await hook.request_as(session, identity, peer, channel, data, detect_codec(data))
    if response.info is None:
        return response
    return msgspec.structs.replace(response, info=hook.format.member_info(identity.info, response.info))


def detect_codec(body: bytes) -> int:
    """Return the codec for bytes of an unknown type."""
    return kinds.JSON if is_json(body) else text_or_raw(body)


def payload_of(response: HookResponse, request_codec: int) -> tuple[bytes, int] | None:
    """Return the message body in a response and its codec, or None if it has none.

    A body that has the form of the request's keeps its codec, so that a hook can return a payload unchanged.
    """
    if response.body_base64:
        codec = kinds.PROTOBUF if request_codec == kinds.PROTOBUF else detect_codec(response.body_base64)
        return response.body_base64, codec
    if response.body is UNSET:
        return None

    body = require_json(bytes(response.body))
    if request_codec == kinds.TEXT and body.startswith(b'"'):
        return encode_body(decode_body(body, kinds.JSON), kinds.TEXT), kinds.TEXT
    if request_codec == kinds.WAMP and _is_wamp_payload(body):
        return body, kinds.WAMP
    return body, kinds.JSON


class _WampPayload(msgspec.Struct, forbid_unknown_fields=True):
    args: list[Raw] = []
    kwargs: dict[str, Raw] = {}


def _is_wamp_payload(body: bytes) -> bool:
    try:
        payload = msgspec.json.decode(body, type=_WampPayload)
    except msgspec.ValidationError:
        return False
    return bool(payload.args or payload.kwargs)


def _to_json(body: bytes, codec: int) -> Raw | UnsetType:
    """Convert a message body to JSON, unless it is empty or binary. Raises ``BadBody`` if it is malformed."""
    if not body:
        return UNSET
    if codec in (kinds.JSON, kinds.WAMP):
        return Raw(require_json(body))
    if codec in (kinds.TEXT, kinds.MSGPACK):
        return Raw(encode_body(decode_body(body, codec), kinds.JSON))
    return UNSET
