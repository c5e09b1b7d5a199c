"""Decides what an authenticator's answer proves, and for which purpose. Every client credential passes through here.

    not mine    no authenticator accepts the client     ``Unauthenticated`` is raised
    guest       it is accepted, but has proved nothing  ``Guest``, which is only good for a login
    verified    a credential was checked                ``Verified``, which is only good for the purpose asked about

An auth webhook or a plugin may accept a client without looking at its token: as a visitor, or by a cookie, certificate
or address. Its answer does not say so. Whenever the token itself has to be genuine, the same authenticator is therefore
also shown a *decoy*, which is the token with a wrong signature. If it accepts that as well, it has verified neither.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Final

import attrs

from relay.core.auth.grant import Decoy
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, Denied, RelayError, Unauthenticated
from relay.interfaces import IPeer
from relay.wire.handshake import Hello
from relay.wire.names import to_name

Identify = Callable[[Hello, IPeer], Identity | Awaitable[Identity]]
"""Asks the authenticators about a hello. Raises ``RelayError``, either directly or from the awaitable."""
IdentifyToken = Callable[[str, str], Identity | Awaitable[Identity]]
"""Asks the issuers in ``auth.jwt`` about a token. The second argument is the realm for a token that names none."""

TOKEN_SOURCES: Final = ("jwt:", "api-session:")
"""The prefixes of ``Identity.source`` for the tokens that relay checks itself."""

_SEAL: Final = object()
_SIGNATURE_CHARACTER: Final = re.compile(r"[\w-](?=[\w-])", re.ASCII)
"""Leaves out the last character, whose spare bits decide whether base64 is well-formed."""


class Purpose(Enum):
    """What a client presents a credential for."""

    LOGIN = "login"
    REFRESH = "refresh"
    BIND = "bind"
    SUBSCRIPTION = "subscription"
    HTTP_API = "HTTP request"


@attrs.frozen
class Verified:
    """An identity whose credential was checked for one purpose. Only this module can create one."""

    _identity: Identity
    _purpose: Purpose
    _seal: object = attrs.field(repr=False, validator=attrs.validators.in_([_SEAL]))

    def identity_for(self, purpose: Purpose) -> Identity:
        """Return the identity, or raise ``Unauthenticated`` if it is not valid for ``purpose``."""
        if purpose is not self._purpose:
            raise Unauthenticated(f"the credential was not verified for this {purpose.value}")
        if self._identity.channel and purpose is not Purpose.SUBSCRIPTION:
            raise Unauthenticated("a subscription token cannot be used to log in; this token has a `channel` claim")
        return self._identity


@attrs.frozen
class Guest:
    """An identity that an authenticator gives out without proof."""

    _identity: Identity

    def identity_for(self, purpose: Purpose) -> Identity:
        """Return the identity for a login. Raises ``RelayError`` for any other purpose."""
        if purpose is not Purpose.LOGIN:
            raise _unverified_error(self._identity, purpose)
        return self._identity


Verdict = Verified | Guest


def verify(identify: Identify, hello: Hello, peer: IPeer, purpose: Purpose) -> Verdict | Awaitable[Verdict]:
    """Check the credentials in ``hello``. Raises ``RelayError``, either directly or from the awaitable."""
    if purpose is Purpose.LOGIN and peer.machine is not None and peer.machine.identity is not None:
        return Verified(peer.machine.identity, purpose, _SEAL)  # The protocol has checked a credential of its own.

    result = identify(hello, peer)
    if isinstance(result, Identity):
        return _judge(result, identify, hello, peer, purpose)

    async def wait() -> Verdict:
        verdict = _judge(await result, identify, hello, peer, purpose)
        return verdict if isinstance(verdict, Verdict) else await verdict

    return wait()


async def verify_bearer_token(identify: IdentifyToken, token: str, realm: str) -> Verified:
    """Check the token of an HTTP or gRPC request on a listener of ``realm``. Raises ``RelayError``."""
    result = identify(token, realm)
    identity = result if isinstance(result, Identity) else await result
    return Verified(identity, Purpose.HTTP_API, _SEAL)


def _judge(
    identity: Identity, identify: Identify, hello: Hello, peer: IPeer, purpose: Purpose
) -> Verdict | Awaitable[Verdict]:
    """Classify the identity that an authenticator has returned for ``hello``."""
    # An authenticator that names the token's channel has evidently examined the token.
    if identity.source.startswith(TOKEN_SOURCES) or identity.channel:
        return Verified(identity, purpose, _SEAL)

    claims = None if peer.machine is None else peer.machine.claims_in_use(hello.token)
    if claims is None:
        # Only the authenticator's own answer takes effect, so it does not matter how it has recognized the user.
        if identity.user and not identity.source.startswith("anonymous"):
            return Verified(identity, purpose, _SEAL)
        if purpose is Purpose.LOGIN:
            return Guest(identity)

    async def compare_with_decoy() -> Verdict:
        # Other built-in authenticators know nothing of a token's signature. A plugin's identity has no source.
        may_check_tokens = not identity.source or identity.source.startswith("http:")
        if may_check_tokens and await _rejects_decoy(identity, identify, _make_decoy(hello, identity, purpose), peer):
            channel = "" if claims is None else to_name(claims.channel, ":")  # Such claims are Centrifuge's.
            return Verified(attrs.evolve(identity, channel=channel), purpose, _SEAL)
        if claims is not None:
            raise _unverified_error(identity, purpose)
        return Guest(identity)

    return compare_with_decoy()


def _make_decoy(hello: Hello, identity: Identity, purpose: Purpose) -> Decoy:
    """Copy ``hello``, overwriting the last part of its token.

    A malformed token stays malformed, because an authenticator might ignore those but reject wrong signatures.
    """
    signed, dot, signature = hello.token.rpartition(".")
    fields = {name: getattr(hello, name) for name in Hello.__struct_fields__}
    fields["token"] = signed + dot + _SIGNATURE_CHARACTER.sub("1", signature)
    return Decoy(
        **fields, source=identity.source, plugin_index=identity.plugin_index, is_login=purpose is Purpose.LOGIN
    )


async def _rejects_decoy(identity: Identity, identify: Identify, decoy: Decoy, peer: IPeer) -> bool:
    """Return whether the authenticator that returned ``identity`` refuses ``decoy``, or demotes it to a guest."""
    try:
        result = identify(decoy, peer)
        other = result if isinstance(result, Identity) else await result
    except AuthUnavailable as error:
        if _is_invalid_token_error(error.__cause__):
            return True
        raise
    except RelayError as error:
        if error.temporary:
            raise
        return True

    if other.method != identity.method:
        return True
    if other.user:
        return False  # Even another name proves nothing, because an application may make one up for each visitor.
    return bool(identity.user) or (identity.own_permissions and not other.own_permissions)


def _is_invalid_token_error(error: BaseException | None) -> bool:
    """Return whether a plugin has rejected a token by letting PyJWT's exception escape."""
    from jwt import InvalidTokenError  # imported lazily: a node without auth.jwt does not need PyJWT

    return isinstance(error, InvalidTokenError)


def _unverified_error(identity: Identity, purpose: Purpose) -> RelayError:
    text = f"nothing has verified the token: auth.jwt does not accept it, and {identity.method} ignores its signature"
    return Denied(text) if purpose is Purpose.SUBSCRIPTION else Unauthenticated(text)
