"""The serialized form of an identity, used when a session is stored or migrates to another node."""

from __future__ import annotations

from typing import Any, Final

import attrs
import msgspec

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for

LOCAL_FIELDS: Final = ("plugin_index", "is_helper", "plugin_name", "client_claim", "subscription_details", "login_id")
"""The fields that hold only in the process that has set them."""
FIELDS: Final = tuple(field.name for field in attrs.fields(Identity) if field.name not in LOCAL_FIELDS)
JSON_KEYS: Final = {"info": "info_json", "meta": "meta_json", "extra": "extra_json"}
"""The fields that hold the application's JSON, and the keys for their text if MessagePack cannot represent it."""


class IdentityRecord(msgspec.Struct, frozen=True):
    """A serializable ``Identity``: its permission patterns, and a dictionary of all its other fields."""

    permit: Permit
    said: dict[str, Any]

    @classmethod
    def of(cls, identity: Identity) -> IdentityRecord:
        """Serialize ``identity``."""
        fields = {name: getattr(identity, name) for name in FIELDS if name != "permissions"}
        for name, json_key in JSON_KEYS.items():
            if _has_huge_integer(fields[name]):
                fields[json_key] = msgspec.json.encode(fields.pop(name)).decode()
        return cls(identity.permissions.permit, fields)

    def identity(self) -> Identity:
        """Rebuild the identity, ignoring unknown fields and giving missing ones their defaults."""
        fields = {name: value for name, value in self.said.items() if name in FIELDS}
        for name, json_key in JSON_KEYS.items():
            if json_key in self.said:
                fields.setdefault(name, msgspec.json.decode(self.said[json_key]))
        if fields.get("issued_at") is None:
            # Stored by relay 0.4: no time of login. Without a token's time either, any logout may be later.
            fields.setdefault("authenticated_at", 0.0)
        fields.setdefault("rules_digest", None)
        for name in ("subscriptions", "configured_subscriptions", "granted_channels"):
            fields[name] = tuple(fields.get(name, ()))
        return Identity(permissions=permissions_for(self.permit, fields["user"]), **fields)


def _has_huge_integer(value: object) -> bool:
    """Return whether a JSON value contains an integer of more than 64 bits, such as a UUID."""
    try:
        msgspec.msgpack.encode(value, enc_hook=str)  # A plugin's ``extra`` can be any object.
    except OverflowError:
        return True
    return False
