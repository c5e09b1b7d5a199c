"""Splits a ``Cookie`` header. The standard library's ``SimpleCookie`` drops valid cookies beside a malformed one."""

from collections.abc import Iterator
from typing import NamedTuple


class Cookie(NamedTuple):
    """One cookie of a request. ``text`` is all of it, as the client has sent it."""

    name: bytes
    value: bytes
    text: bytes


def split_cookies(header: bytes) -> Iterator[Cookie]:
    """Yield the cookies in the value of a ``Cookie`` header."""
    for text in filter(None, map(bytes.strip, header.split(b";"))):
        name, _, value = text.partition(b"=")
        yield Cookie(name, value, text)
