"""Converts Centrifugo's token settings to the entries of ``auth.jwt``."""

from __future__ import annotations

import os
from typing import Final

from relay.compat.centrifuge.import_source import CentrifugoFile
from relay.config.imports.source_file import ENDLESS_TOKENS_NOTE, Json, hmac_issuer
from relay.core.auth.jwt_keys import HMAC_ALGORITHMS

RSA_ALGORITHMS: Final = ("RS256", "RS384", "RS512")
ECDSA_ALGORITHMS: Final = ("ES256", "ES384", "ES512")
EXPIRY_NOTE: Final = "tokens: sessions end when the token expires, not 25 seconds later; keep the clocks in sync"
KEY_SET_NOTE: Final = "a session needs a new token once its key leaves the set; publish a key until its tokens expire"


def convert_issuers(file: CentrifugoFile, access: Json, needs_tokens: bool) -> list[Json]:
    """Return the entries of ``auth.jwt``.

    Args:
        access: The permissions and subscriptions that a login token gives.
        needs_tokens: Whether clients have no other way to log in.
    """
    issuers = [issuer | access for issuer in _convert_section(file, "client.token", needs_tokens)]
    if file.take("client.disallow_anonymous_connection_tokens", False):
        for issuer in issuers:
            del issuer["guest_permissions"]

    section = "client.subscription_token"
    if file.take(f"{section}.enabled", False):
        for issuer in issuers:
            issuer["token_kind"] = "login"
        for issuer in _convert_section(file, section, needs_tokens=True):
            issuer["name"] = "subscription-" + issuer.get("name", "jwt")
            issuers.append(issuer | {"token_kind": "subscription", "permissions": {}, "guest_permissions": {}})
    else:
        file.settings.drop(section)

    if issuers:
        file.settings.notes += [EXPIRY_NOTE, ENDLESS_TOKENS_NOTE]
    return issuers


def _convert_section(file: CentrifugoFile, section: str, needs_tokens: bool) -> list[Json]:
    keys = _convert_keys(file, section) or _key_from_environment(file, section, needs_tokens)
    claim_options = _convert_claim_options(file, section)
    return [key | claim_options for key in keys]


def _convert_keys(file: CentrifugoFile, section: str) -> list[Json]:
    """Return the key settings of each entry."""
    keys = []
    secret = file.take(f"{section}.hmac_secret_key", "")
    if secret:
        keys.append(hmac_issuer(secret, file.settings.notes))
    previous_key = f"{section}.hmac_previous_secret_key"
    previous_secret = file.take(previous_key, "")
    if file.take_any(f"{previous_key}_valid_until"):
        file.note_unsupported(previous_key, "not accepted, because relay cannot limit it by date")
    elif previous_secret:
        keys.append({"name": "previous", **hmac_issuer(previous_secret, file.settings.notes)})

    rsa_key = file.take(f"{section}.rsa_public_key", "")
    if rsa_key:  # An entry uses a public key with only one algorithm.
        keys += [{"name": name.lower(), "algorithms": [name], "public_key": rsa_key} for name in RSA_ALGORITHMS]
    ecdsa_key = file.take(f"{section}.ecdsa_public_key", "")
    if ecdsa_key:
        keys.append({"name": "ecdsa", "algorithms": list(ECDSA_ALGORITHMS), "public_key": ecdsa_key})

    url = file.take(f"{section}.jwks_public_endpoint", "")
    if url:  # Centrifugo then ignores the other keys.
        file.note(f"{section}.jwks_public_endpoint", KEY_SET_NOTE)
        return [{"algorithms": [*RSA_ALGORITHMS, *ECDSA_ALGORITHMS, "EdDSA"], "jwks_url": url}]
    return keys


def _key_from_environment(file: CentrifugoFile, section: str, needs_tokens: bool) -> list[Json]:
    """Refer to Centrifugo's variable for the secret, unless the file shows that clients log in without one."""
    key = f"{section}.hmac_secret_key"
    variable = "CENTRIFUGO_" + file.key_in_file(key).replace(".", "_").upper()
    if not needs_tokens and variable not in os.environ:
        file.note(key, f"not in the file, so no token is accepted; to use tokens, import with {variable} set")
        return []
    file.note(key, f"not in the file, so relay reads it from {variable}")
    return [{"algorithms": list(HMAC_ALGORITHMS), "secret": {"env": variable}}]


def _convert_claim_options(file: CentrifugoFile, section: str) -> Json:
    options: Json = {
        "leeway_s": 0,
        "require_expiry": False,
        "granted_channels_claims": ["channels", "subs"],
        "channel_spelling": "centrifuge",
        "meta_claim": "meta",
    }
    for old_name, new_name in (("audience", "audience"), ("issuer", "issuer"), ("user_id_claim", "user_claim")):
        value = file.take(f"{section}.{old_name}", "")
        if value:
            options[new_name] = value

    for name in ("audience", "issuer"):
        if file.take_any(f"{section}.{name}_regex"):
            options[name] = "REPLACE-ME"
            file.note_unsupported(f"{section}.{name}_regex", f"no token is accepted until you set `{name}` in auth.jwt")
    if "audience" not in options:
        options["allow_any_audience"] = True
    # Existing tokens may have claims with relay's default names, which meant nothing to Centrifugo.
    return options | {f"{claim}_claim": f"relay_{claim}" for claim in ("permissions", "subscriptions", "realm")}
