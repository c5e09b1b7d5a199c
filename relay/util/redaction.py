"""Masks the credentials in text that operators see: logs, traces, errors and the displayed configuration."""

from __future__ import annotations

import re
from typing import Final

from relay.wire.server_urls import parse_url

MASK: Final = "********"

_UNQUOTED_CHARACTERS_MIN: Final = 8
_SECRET_WORDS: Final = "token|password|passwd|secret|ticket|signature|credentials?|authorization|cookie|api[_-]?key"
_SECRET_NAME: Final = re.compile(rf"{_SECRET_WORDS}|key\.pem|jaas", re.IGNORECASE)
_SECRET_NUMBER_NAME: Final = re.compile(rf"(?:{_SECRET_WORDS})$", re.IGNORECASE)

# Each pattern takes linear time, because clients control some of the text.
# It is only tried on text that contains the string before it, which is part of every match.
_RULES: Final = tuple(
    (marker, re.compile(pattern, re.ASCII), rf"\1{mask}")
    for marker, pattern, mask in (
        # The user name and password in a URL, if the password contains a slash.
        ("://", r'(://)[^/\s"@:\[]{0,64}:(?![0-9]+\b)[^\s"@]{1,128}(?=@)', MASK),
        # The user name and password in any other URL.
        ("://", r'(://)[^/\s"]+(?=@)', MASK),
        # A query parameter.
        ("=", rf"""(?i)([?&](?:[\w-]{{0,30}}(?:{_SECRET_WORDS}|key)|sig|auth|code)=)[^&#\s"'\\]+""", MASK),
        # A member of a JSON object.
        ('"', rf'(?i)((?:{_SECRET_WORDS})"\s*:\s*)"(?:[^"\\]|\\.)+"?', f'"{MASK}"'),
        # An API key, or a ticket with the number of its node, but not the name of a metric.
        ("relay_", r"(relay_)[\w-]{43}(?<![a-z_]{16})(?:-[0-9a-f]{1,16})?(?![\w-])", MASK),
    )
)
_JWT: Final = re.compile(r"eyJ[\w-]*(\.[\w-]+\.[\w-]*)?", re.ASCII)
_SECRET_IN_REPR: Final = re.compile(
    # The name of an attribute, a key, or the first half of a pair, and then a string or a collection.
    rf"""((?:{_SECRET_WORDS})[\w-]{{0,30}}(?:=|['"][:,] ?))"""
    r"""(?:b?'(?:[^'\\]|\\.)*'?|b?"(?:[^"\\]|\\.)*"?|[\[({].*)""",
    re.ASCII | re.IGNORECASE | re.DOTALL,
)
_SECRET_NUMBER_IN_REPR: Final = re.compile(rf"""((?:{_SECRET_WORDS})(?:=|['"][:,] ?))-?\d[\w.+-]*""", re.IGNORECASE)


def redact(text: str) -> str:
    """Mask JSON Web Tokens, API keys, credentials in URLs, and JSON values whose key suggests a secret."""
    for marker, pattern, replacement in _RULES:
        if marker in text:
            text = pattern.sub(replacement, text)
    if "eyJ" in text:  # Every JSON Web Token starts with this: base64 for '{"'.
        text = _JWT.sub(lambda match: MASK if match[1] else match[0], text)
    return text


def redact_repr(text: str) -> str:
    """Like ``redact``, for Python's text of a dictionary, dataclass or model.

    If a whole collection has a secret's name, the rest of the text is masked too, since its end is hard to tell.
    """
    text = redact(_SECRET_IN_REPR.sub(rf"\1'{MASK}'", text))
    # This comes last, since it would split a URL's token that begins with a digit.
    return _SECRET_NUMBER_IN_REPR.sub(rf"\1'{MASK}'", text)


def mask_values(text: str, *secrets: str) -> str:
    """Mask the given secrets in an application's text, such as an error that quotes a mistyped password.

    A very short one is masked only between quotation marks, because it may also be an ordinary word of the text.
    """
    for secret in filter(None, secrets):
        if len(secret) >= _UNQUOTED_CHARACTERS_MIN:
            text = text.replace(secret, MASK)
        else:
            text = re.sub(rf"""(?<=['"]){re.escape(secret)}(?=['"])""", MASK, text)
    return text


def redact_url(url: str) -> str:
    """Like ``redact``, for a text that is one whole URL. Its password may therefore contain any character."""
    scheme, separator, rest = url.partition("://")
    if separator and "@" in rest:
        try:
            parts = parse_url(url)
            has_credentials = bool(parts.username or parts.password)
            rest = parts.without_credentials.partition("://")[2]
        except ValueError:  # Nobody can tell where the password ends.
            has_credentials = True
            rest = rest.rpartition("@")[2]
        if has_credentials:
            url = f"{scheme}://{MASK}@{rest}"
    return redact(url)


def is_jwt(text: str) -> bool:
    """Return whether ``text`` has the form of a whole JSON Web Token."""
    match = _JWT.fullmatch(text)
    return match is not None and match[1] is not None


def redact_bytes(data: bytes) -> bytes:
    """Like ``redact``, for a body in any encoding."""
    return redact(data.decode("latin-1")).encode("latin-1")


def is_secret_number_name(name: str) -> bool:
    """Return whether a number with this name is a secret, as ``sms_token`` is, and no count, such as ``tokens``."""
    return _SECRET_NUMBER_NAME.search(name) is not None


def is_secret_name(name: str) -> bool:
    """Return whether the name of a free-form option suggests that it holds a secret, as ``sasl.password`` does."""
    return _SECRET_NAME.search(name) is not None
