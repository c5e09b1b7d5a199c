"""The format of Centrifugo's HTTP proxies, for ``auth.http`` and ``http_hooks``.

``client`` in a connect request is the new session's ID. The ``channels`` and ``subs`` of a connect result give a
Centrifuge client recovery and join and leave events, if its permissions allow those, and their ``info`` and ``data``
apply. ``info`` in a subscribe result also appears as ``chan_info`` in a Centrifuge client's publications.

A channel in ``subs`` ends at its ``expire_at``. ``override``, ``cache_recover`` and ``delta`` are ignored,
because the channel rules and the listener's ``centrifuge`` settings decide instead.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from relay import errors
from relay.compat.centrifuge.protocol import codes
from relay.compat.centrifuge.protocol.channels import channel_of, name_of
from relay.compat.centrifuge.protocol.client_info import Json, combine_info
from relay.compat.centrifuge.protocol.tokens import ServerSideSubscription, decode_subscription
from relay.wire import kinds
from relay.wire._http_hooks import (
    DisconnectRequested,
    ForeignHookResponse,
    HookFormat,
    HookRequest,
    HookResponse,
    SubscriptionDetails,
)
from relay.wire._server_filters import FILTER_UNSUPPORTED, filters_a_subscription
from relay.wire.message import Fields

TRANSPORT_NAMES: Final = {"ws": "websocket", "wss": "websocket", "http": "http_stream", "https": "http_stream"}
UNSUPPORTED_FIELDS: Final = frozenset(
    ("allow", "caps", "delta", "labels", "override", "version", "subs.cache_recover", "subs.override")
)

_UnixTime = Annotated[int, Meta(le=10**14)]


class _Error(msgspec.Struct):
    code: Annotated[int, Meta(ge=0, lt=2**31)] = codes.INTERNAL
    message: str = ""
    temporary: bool = False


class _Disconnect(msgspec.Struct):
    code: Annotated[int, Meta(ge=3000, le=4999)]
    reason: str = ""


class _Result(msgspec.Struct):
    """The fields of all proxies' results. Go reads null like a missing field."""

    user: str | None = None
    expire_at: _UnixTime | None = None
    expired: bool | None = None
    info: Any = None
    b64info: bytes | None = None
    data: Raw | UnsetType = UNSET
    b64data: bytes | None = None
    meta: Any = None
    channels: tuple[str, ...] | None = None
    subs: dict[str, Any] | None = None
    skip_history: bool | None = None
    server_tags_filter: Any = None
    # A field that is ignored, at least for some events, must not make the response invalid, whatever its type.
    tags: Any = None
    idempotency_key: Any = None
    allow: Any = None
    caps: Any = None
    delta: Any = None
    labels: Any = None
    override: Any = None
    version: Any = None


class _Response(msgspec.Struct):
    result: _Result | None = None
    error: _Error | None = None
    disconnect: _Disconnect | None = None


class ProxyFormat(HookFormat):
    """Translates hook requests and responses. With ``uses_base64``, all payloads are sent as ``b64data``."""

    def __init__(self, uses_base64: bool) -> None:
        self.uses_base64 = uses_base64

    def encode_request(self, request: HookRequest) -> bytes:
        document: Json = {
            "client": request.session,
            "transport": TRANSPORT_NAMES.get(request.transport, request.transport),
            "protocol": "protobuf" if request.dialect.endswith("protobuf") else "json",
            "encoding": "binary" if self.uses_base64 else "json",
        }
        if request.event == "login":
            document["name"], _, document["version"] = request.name.partition("/")
        else:
            document["user"] = request.user

        if request.event == "call":
            document["method"] = channel_of(request.name)
        elif request.event in ("subscribe", "publish"):
            document["channel"] = channel_of(request.name)
        if request.meta is not None:
            document["meta"] = request.meta
        return msgspec.json.encode(document | self._payload_fields(request))

    def _payload_fields(self, request: HookRequest) -> Json:
        if request.body is UNSET:
            return {"b64data": request.body_base64} if request.body_base64 else {}
        return {"b64data": bytes(request.body)} if self.uses_base64 else {"data": request.body}

    def decode_response(self, event: str, status: int, body: bytes, unix_time: float) -> HookResponse:
        if status != HTTPStatus.OK:
            raise ValueError(f"status {status}")
        response = _parse_response(body)
        if response.disconnect is not None:
            raise DisconnectRequested(response.disconnect.reason, response.disconnect.code)
        if response.error is not None:
            raise codes.proxy_error(response.error.code, response.error.message, response.error.temporary)

        result = response.result
        if result is None:
            if event == "refresh":
                raise errors.Expired("the application did not extend the session")
            return HookResponse()
        if result.expired or (result.expire_at and result.expire_at <= unix_time):
            raise errors.Expired("the access that the application granted has expired")
        if result.server_tags_filter or filters_a_subscription(result.subs):
            raise ValueError(FILTER_UNSUPPORTED)

        channels = [*(result.channels or ()), *(result.subs or ())]
        subs = _read_subs(result)
        info = msgspec.json.decode(result.b64info) if result.b64info else result.info
        return ForeignHookResponse(
            user=result.user or "",
            body=result.data,
            body_base64=result.b64data or b"",
            info=info,
            meta=result.meta,
            expires_in_s=result.expire_at - unix_time if result.expire_at else None,
            skip_history=bool(result.skip_history),
            subscriptions=tuple(map(name_of, channels)),
            subscription_expiries=_read_expiries(subs) or None,
            subscription_details=_read_details(channels, subs),
            publication_fields=_read_publication_fields(result) if event == "publish" else {},
            channel_info=info if event == "subscribe" else None,
            ignored_fields=UNSUPPORTED_FIELDS & _fields_in_use(result, subs),
        )

    def member_info(self, login_info: Any, hook_info: Any) -> Any:
        return combine_info(login_info, hook_info)


def _read_subs(result: _Result) -> dict[str, Json]:
    """Return the options of the channels in ``subs``, with keys in lower case and without nulls."""
    subs = {}
    for channel, options in (result.subs or {}).items():
        if isinstance(options, dict):
            subs[channel] = {key.lower(): value for key, value in options.items() if value is not None}
    return subs


def _fields_in_use(result: _Result, subs: dict[str, Json]) -> set[str]:
    """Return the names of the fields that are not empty."""
    in_result = {name for name, value in msgspec.structs.asdict(result).items() if value}
    in_subs = {f"subs.{name}" for options in subs.values() for name, value in options.items() if value}
    return in_result | in_subs


def _read_publication_fields(result: _Result) -> Fields:
    fields: Fields = {}
    if result.tags:
        fields[kinds.TAGS] = msgspec.convert(result.tags, dict[str, str])
    if result.idempotency_key:
        fields[kinds.IDEMPOTENCY_KEY] = msgspec.convert(result.idempotency_key, str)
    return fields


def _read_details(channels: list[str], subs: dict[str, Json]) -> dict[str, SubscriptionDetails]:
    details = {}
    for channel in channels:
        options = decode_subscription(msgspec.convert(subs.get(channel, {}), ServerSideSubscription))
        details[name_of(channel)] = SubscriptionDetails(options.info, options.data)
    return details


def _read_expiries(subs: dict[str, Json]) -> dict[str, float]:
    """Return the ``expire_at`` of each channel in a connect result's ``subs`` that has one."""
    expiries: dict[str, float] = {}
    for channel, options in subs.items():
        expire_at = options.get("expire_at")
        if expire_at:
            expiries[name_of(channel)] = msgspec.convert(expire_at, _UnixTime)
    return expiries


def _parse_response(body: bytes) -> _Response:
    """Parse a response. Go ignores the case of keys, so ``Error`` must be a rejection too."""
    sections = {}
    for name, section in msgspec.json.decode(body, type=dict[str, Raw]).items():
        if name.lower() in _Response.__struct_fields__:
            fields = msgspec.json.decode(section, type=dict[str, Raw] | None)
            if fields is not None:
                sections[name.lower()] = {key.lower(): value for key, value in fields.items()}
    return msgspec.json.decode(msgspec.json.encode(sections), type=_Response)
