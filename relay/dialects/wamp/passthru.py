"""Payloads that are for the other end alone: they pass as they are, with the options that say how they were made.

=========  ================================  ==================  =======================
options    args                              announced by        clients
=========  ================================  ==================  =======================
``ppt_…``  a list, mostly of one binary      payload_passthru_   wampy.js, as WAMP has it
                                             mode
``enc_…``  the binary itself, no list        payload_trans-      autobahn-python
                                             parency
=========  ================================  ==================  =======================

In the core they are metadata, ``wamp.ppt_scheme`` and so on, which relay's own clients see, too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from relay.dialects.wamp.uris import OWN
from relay.wire import kinds
from relay.wire.message import Message

BARE: Final = "enc_algo"
"""Where this is given, args is no list."""
NOT_SEALED: Final[Mapping[str, str]] = {}


class PassthruOptions(msgspec.Struct, frozen=True):
    """Options of a message, or its details."""

    ppt_scheme: str | None = None
    ppt_serializer: str | None = None
    ppt_cipher: str | None = None
    ppt_keyid: str | None = None
    enc_algo: str | None = None
    enc_key: str | None = None
    enc_serializer: str | None = None

    @property
    def ordinary(self) -> bool:
        """Whether the payload is for everybody."""
        return self.ppt_scheme is None and self.enc_algo is None

    def metadata(self) -> dict[str, str]:
        """Those that are given, for the core."""
        found = ((key, getattr(self, key)) for key in PassthruOptions.__struct_fields__)
        return {OWN + key: value for key, value in found if value is not None}


_KEYS: Final = {OWN + key: key for key in PassthruOptions.__struct_fields__}


def seal_of(message: Message) -> Mapping[str, str]:
    """What the receivers of ``message`` have to see of how its payload was made."""
    metadata = message.get(kinds.METADATA)
    if not metadata:
        return NOT_SEALED
    return {_KEYS[key]: value for key, value in metadata.items() if key in _KEYS} or NOT_SEALED
