"""The serialized form of an identity, used when a session is stored or migrates to another node."""

from __future__ import annotations

from typing import Any, Final

import attrs
import msgspec

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for

FIELDS: Final = tuple(each.name for each in attrs.fields(Identity))


class IdentityRecord(msgspec.Struct, frozen=True):
    """A serializable ``Identity``: its permission patterns, and a dictionary of all its other fields."""

    permit: Permit
    said: dict[str, Any]

    @classmethod
    def of(cls, identity: Identity) -> IdentityRecord:
        """Serialize ``identity``."""
        said = {name: getattr(identity, name) for name in FIELDS if name != "permissions"}
        return cls(identity.permissions.permit, said)

    def identity(self) -> Identity:
        """Rebuild the identity, tolerating extra or missing fields from a node of another version."""
        said = {name: value for name, value in self.said.items() if name in FIELDS}
        said["subscriptions"] = tuple(said.get("subscriptions", ()))
        return Identity(permissions=permissions_for(self.permit, said["user"]), **said)
