"""WAMP payload passthru, which forwards opaque payloads without decoding them.

Such payloads are often encrypted. They are forwarded together with the options that describe them.

    Options    args                            Feature                  Client
    ``ppt_…``  a list, usually of one binary   payload_passthru_mode    wampy.js, following the specification
    ``enc_…``  the binary itself               payload_transparency     autobahn-python

In the core, the options become metadata such as ``wamp.ppt_scheme``, which relay's native clients can also see.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from relay.dialects.wamp.uris import RESERVED_PREFIX
from relay.wire import kinds
from relay.wire.message import Message

BARE: Final = "enc_algo"
"""The name of the option whose presence means that a message's args is a single value instead of a list."""
NO_PASSTHRU: Final[Mapping[str, str]] = {}


class PassthruOptions(msgspec.Struct, frozen=True):
    """The passthru fields in a message's options or details."""

    ppt_scheme: str | None = None
    ppt_serializer: str | None = None
    ppt_cipher: str | None = None
    ppt_keyid: str | None = None
    enc_algo: str | None = None
    enc_key: str | None = None
    enc_serializer: str | None = None

    @property
    def ordinary(self) -> bool:
        """Whether the payload is an ordinary one, not opaque."""
        return self.ppt_scheme is None and self.enc_algo is None

    def metadata(self) -> dict[str, str]:
        """Convert the options that are set to metadata."""
        options = ((key, getattr(self, key)) for key in PassthruOptions.__struct_fields__)
        return {RESERVED_PREFIX + key: value for key, value in options if value is not None}


_KEYS: Final = {RESERVED_PREFIX + key: key for key in PassthruOptions.__struct_fields__}


def passthru_options_of(message: Message) -> Mapping[str, str]:
    """Extract the passthru options from a message's metadata."""
    metadata = message.get(kinds.METADATA)
    if not metadata:
        return NO_PASSTHRU
    return {_KEYS[key]: value for key, value in metadata.items() if key in _KEYS} or NO_PASSTHRU
