"""The requests that relay posts to the application's HTTP hooks, and their responses."""

from __future__ import annotations

from http import HTTPStatus
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from relay.errors import APPLICATION_CODE_MIN, ApplicationError, Denied
from relay.wire.message import Fields

REASON_CHARACTERS_MAX: Final = 200
REJECTION_STATUSES: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class HookRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A client's request. Its payload is in ``body`` if it is JSON or text, and otherwise in ``body_base64``."""

    event: str
    name: str
    user: str
    realm: str
    session: str
    address: str
    transport: str
    dialect: str
    meta: Any = None
    body: Raw | UnsetType = UNSET
    body_base64: bytes = b""


class HookError(msgspec.Struct, frozen=True):
    """An application error to pass on to the client."""

    code: Annotated[int, Meta(ge=APPLICATION_CODE_MIN, lt=2**31)] = APPLICATION_CODE_MIN
    message: str = ""
    temporary: bool = False


class HookResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The application's approval. ``user`` and the fields after it apply only to logins in another server's format.

    Attributes:
        subscription_expiries: The Unix times at which some of ``subscriptions`` end, by channel.
    """

    body: Raw | UnsetType = UNSET
    body_base64: bytes = b""
    info: Any = None
    meta: Any = None
    expires_in_s: Annotated[float, Meta(gt=0, le=1e12)] | None = None
    skip_history: bool = False
    error: HookError | None = None
    user: str | int | None = None
    subscriptions: tuple[str, ...] = ()
    subscription_expiries: dict[str, float] | None = None


class SubscriptionDetails(msgspec.Struct, frozen=True):
    """What a login says about one of its channels: ``info`` for the other members, and ``data`` for the client."""

    info: Any = None
    data: Any = None


class ForeignHookResponse(HookResponse, frozen=True, kw_only=True):
    """An approval with the parts that relay's own format does not have.

    Attributes:
        publication_fields: The fields to set in the approved publication.
        channel_info: The info that the approved subscriber's publications show, or None.
        subscription_details: The details of each of ``subscriptions``, or None if they are plain subscriptions.
        ignored_fields: The fields of the response that the format defines, but that have no effect.
    """

    publication_fields: Fields = {}
    channel_info: Any = None
    subscription_details: dict[str, SubscriptionDetails] | None = None
    ignored_fields: frozenset[str] = frozenset()


class DeniedByHook(Denied):
    """The permissions allow a request, but it lacks the application's approval."""


class DisconnectRequested(DeniedByHook):
    """The application rejects a request, and wants the connection to be closed with ``close_code``."""

    def __init__(self, message: str = "", close_code: int = 0) -> None:
        super().__init__(message)
        self.close_code = close_code


class HookFormat:
    """relay's own format. Subclasses implement those of other servers."""

    uses_base64 = False
    """Whether every payload is sent as bytes, including JSON and text."""

    def encode_request(self, request: HookRequest) -> bytes:
        """Return the JSON to post."""
        return msgspec.json.encode(request)

    def decode_response(self, event: str, status: int, body: bytes, unix_time: float) -> HookResponse:
        """Return the approval in a response.

        Raises:
            RelayError: If the application rejects the request.
            ValueError: If the response is invalid.
        """
        if status in REJECTION_STATUSES:
            raise DeniedByHook(rejection_reason(body) or "the application rejected the request")
        if status not in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
            raise ValueError(f"status {status}")

        response = msgspec.json.decode(body or b"{}", type=HookResponse)
        error = response.error
        if error is not None:
            raise ApplicationError(error.message, app_code=error.code, temporary=error.temporary)
        return response

    def member_info(self, login_info: Any, hook_info: Any) -> Any:
        """Return the presence info of a subscriber for whom a subscribe hook has returned ``hook_info``."""
        return hook_info


class _Rejection(msgspec.Struct):
    message: str = ""


def rejection_reason(body: bytes) -> str:
    """Extract a short, printable reason for the client from the body of a rejection."""
    try:
        text = msgspec.json.decode(body, type=_Rejection).message
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        text = body.decode("utf-8", "replace")
    text = "".join(character for character in text if character.isprintable())
    return text[:REASON_CHARACTERS_MAX]
