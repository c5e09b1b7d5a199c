"""The serialized form of an identity, used when a session is stored or migrates to another node."""

from __future__ import annotations

from typing import Any, Final

import attrs
import msgspec

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for

FIELDS: Final = tuple(field.name for field in attrs.fields(Identity))


class IdentityRecord(msgspec.Struct, frozen=True):
    """A serializable ``Identity``: its permission patterns, and a dictionary of all its other fields."""

    permit: Permit
    said: dict[str, Any]

    @classmethod
    def of(cls, identity: Identity) -> IdentityRecord:
        """Serialize ``identity``."""
        fields = {name: getattr(identity, name) for name in FIELDS if name != "permissions"}
        return cls(identity.permissions.permit, fields)

    def identity(self) -> Identity:
        """Rebuild the identity, tolerating extra or missing fields from a node of another version."""
        fields = {name: value for name, value in self.said.items() if name in FIELDS}
        fields["subscriptions"] = tuple(fields.get("subscriptions", ()))
        fields["granted_channels"] = tuple(fields.get("granted_channels", ()))
        return Identity(permissions=permissions_for(self.permit, fields["user"]), **fields)
