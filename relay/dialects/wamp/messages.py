"""The messages that WAMP clients send, as msgspec types that decode and validate in one pass.

A message is an array whose first element is its type code. Unknown options are ignored, and ``args`` and ``kwargs``
stay serialized.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Raw

from relay.dialects.wamp import codes
from relay.dialects.wamp.passthru import PassthruOptions
from relay.wire._masked_repr import masked_repr

ABSENT: Final = Raw(b"")
ID_MAX: Final = 2**53

Id = Annotated[int, Meta(ge=0, le=ID_MAX)]
Ids = list[Id] | None
Texts = list[str] | None


class HelloDetails(
    msgspec.Struct, frozen=True, rename={"resume_session": "resume-session", "resume_token": "resume-token"}
):
    """The client's identity and roles, and its options for session resumption."""

    roles: dict[str, Any]
    authmethods: Texts = None
    authid: str | None = None
    authrole: str | None = None
    authextra: dict[str, Any] | None = None
    agent: str | None = None
    resumable: bool | None = None
    resume_session: Id | None = None
    resume_token: str | None = None

    def __repr__(self) -> str:
        return masked_repr(self, "resume_token", "authextra")


class Hello(msgspec.Struct, array_like=True, tag=codes.HELLO, frozen=True):
    """Opens a session."""

    realm: str | None
    details: HelloDetails


class Abort(msgspec.Struct, array_like=True, tag=codes.ABORT, frozen=True):
    """Aborts the handshake."""

    details: dict[str, Any] | None = None
    reason: str = ""


class Authenticate(msgspec.Struct, array_like=True, tag=codes.AUTHENTICATE, frozen=True):
    """Responds to a challenge."""

    signature: str
    extra: dict[str, Any] | None = None

    def __repr__(self) -> str:
        return masked_repr(self, "signature")


class Goodbye(msgspec.Struct, array_like=True, tag=codes.GOODBYE, frozen=True):
    """Ends a session."""

    details: dict[str, Any] | None = None
    reason: str = ""


class Error(msgspec.Struct, array_like=True, tag=codes.ERROR, frozen=True):
    """Reports a failed invocation."""

    request_type: int
    request: Id
    details: PassthruOptions | None
    error: str
    args: Raw = ABSENT
    kwargs: Raw = ABSENT


class PublishOptions(PassthruOptions, frozen=True):
    """Options of PUBLISH, such as acknowledgement and the eligible subscribers."""

    acknowledge: bool | None = None
    exclude_me: bool | None = None
    exclude: Ids = None
    eligible: Ids = None
    exclude_authid: Texts = None
    eligible_authid: Texts = None
    exclude_authrole: Texts = None
    eligible_authrole: Texts = None
    disclose_me: bool | None = None
    retain: bool | None = None


class Publish(msgspec.Struct, array_like=True, tag=codes.PUBLISH, frozen=True):
    """Publishes an event."""

    request: Id
    options: PublishOptions | None
    topic: str
    args: Raw = ABSENT
    kwargs: Raw = ABSENT


class SubscribeOptions(msgspec.Struct, frozen=True):
    """Options of SUBSCRIBE: the match policy, whether to receive the retained event, and a subscription token."""

    match: str | None = None
    get_retained: bool | None = None
    x_token: str | None = None

    def __repr__(self) -> str:
        return masked_repr(self, "x_token")


class Subscribe(msgspec.Struct, array_like=True, tag=codes.SUBSCRIBE, frozen=True):
    """Subscribes to a topic."""

    request: Id
    options: SubscribeOptions | None
    topic: str


class Unsubscribe(msgspec.Struct, array_like=True, tag=codes.UNSUBSCRIBE, frozen=True):
    """Ends a subscription."""

    request: Id
    subscription: Id


class CallOptions(PassthruOptions, frozen=True):
    """Options of CALL. ``timeout`` is in milliseconds, and ``progress`` means that more parts of the call follow."""

    timeout: Annotated[float, Meta(ge=0)] | None = None
    receive_progress: bool | None = None
    progress: bool | None = None
    disclose_me: bool | None = None


class Call(msgspec.Struct, array_like=True, tag=codes.CALL, frozen=True):
    """Calls a procedure."""

    request: Id
    options: CallOptions | None
    procedure: str
    args: Raw = ABSENT
    kwargs: Raw = ABSENT


class CancelOptions(msgspec.Struct, frozen=True):
    """Options of CANCEL. ``mode`` determines whether the callee is interrupted and waited for."""

    mode: str | None = None


class Cancel(msgspec.Struct, array_like=True, tag=codes.CANCEL, frozen=True):
    """Cancels a call."""

    request: Id
    options: CancelOptions | None = None


class RegisterOptions(msgspec.Struct, frozen=True):
    """Options of REGISTER, such as the match policy and the invocation policy of a shared registration."""

    match: str | None = None
    invoke: str | None = None
    concurrency: Annotated[int, Meta(ge=0, le=ID_MAX)] | None = None
    force_reregister: bool | None = None


class Register(msgspec.Struct, array_like=True, tag=codes.REGISTER, frozen=True):
    """Registers a procedure."""

    request: Id
    options: RegisterOptions | None
    procedure: str


class Unregister(msgspec.Struct, array_like=True, tag=codes.UNREGISTER, frozen=True):
    """Ends a registration."""

    request: Id
    registration: Id


class YieldOptions(PassthruOptions, frozen=True):
    """Options of YIELD. ``progress`` means that more results follow."""

    progress: bool | None = None


class Yield(msgspec.Struct, array_like=True, tag=codes.YIELD, frozen=True):
    """Returns the result of an invocation."""

    request: Id
    options: YieldOptions | None = None
    args: Raw = ABSENT
    kwargs: Raw = ABSENT


Incoming = (
    Hello
    | Abort
    | Authenticate
    | Goodbye
    | Error
    | Publish
    | Subscribe
    | Unsubscribe
    | Call
    | Cancel
    | Register
    | Unregister
    | Yield
)
