"""The subsections of ``auth.procedures`` and ``auth.wamp``."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Positive, Section, Text

WampMethod = Literal["anonymous", "ticket", "wampcra", "cryptosign", "scram"]


class MethodAuthenticator(Section, frozen=True, kw_only=True):
    """An authenticator procedure for the WAMP logins of one method."""

    method: Annotated[Literal["anonymous", "ticket", "wampcra", "cryptosign"], Meta(description="login method")]
    procedure: Annotated[Text, Meta(description="procedure that is called as `(realm, authid, details)`")]
    realm: Annotated[
        str, Meta(description="realm in which it is registered; empty: the one that the client asks for")
    ] = ""
    listeners: Annotated[
        tuple[Text, ...], Meta(description="listeners whose clients it decides about; empty: all")
    ] = ()
    default_role: Annotated[str, Meta(description="role for results that name none")] = ""


class UriRule(Section, frozen=True, kw_only=True):
    """What a role may do with some URIs. The rule with the longest matching `uri` decides."""

    uri: Annotated[str, Meta(description="URI, its first characters, or a URI with `..` for any one component")]
    match: Annotated[Literal["exact", "prefix", "wildcard"], Meta(description="how `uri` is compared")] = "exact"
    allow: Annotated[
        tuple[Literal["call", "register", "publish", "subscribe"], ...], Meta(description="allowed actions")
    ] = ()
    disclose: Annotated[
        tuple[Literal["call", "publish"], ...], Meta(description="actions whose receivers learn who the sender is")
    ] = ()


class Salting(Section, frozen=True, kw_only=True):
    """The parameters with which a `wampcra` client derives its key from a password."""

    salt: Annotated[Text, Meta(description="salt")]
    iterations: Annotated[Positive, Meta(description="rounds of PBKDF2")] = 1000
    keylen: Annotated[Annotated[int, Meta(gt=0, le=1024)], Meta(description="bytes of the key")] = 32
