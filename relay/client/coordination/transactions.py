"""The conditions, steps and result of ``Keys.transaction``."""

from __future__ import annotations

from typing import Any, NoReturn

import msgspec

from relay.client.coordination.leases import Lease, lease_id
from relay.client.coordination.values import Entry, encode_value


class Condition:
    """A condition of a transaction. Create one with ``Key``."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        self._arguments = arguments

    def __bool__(self) -> NoReturn:
        # Otherwise ``a and b``, or ``1 < x < 5``, would silently drop a condition.
        raise TypeError("only the store can evaluate a condition; list each one separately in `when`")


class KeyProperty:
    """A property of a key. Comparing it with ``==``, ``!=``, ``<`` or ``>`` creates a ``Condition``."""

    def __init__(self, key: str, what: str) -> None:
        self._key = key
        self._what = what

    def __eq__(self, operand: object) -> Condition:  # type: ignore[override]  # The store does the comparing.
        return self._compare("=", operand)

    def __ne__(self, operand: object) -> Condition:  # type: ignore[override]  # as above
        return self._compare("!=", operand)

    def __lt__(self, operand: object) -> Condition:
        return self._compare("<", operand)

    def __gt__(self, operand: object) -> Condition:
        return self._compare(">", operand)

    __hash__ = None  # type: ignore[assignment]  # Equality is not a relation here.

    def _compare(self, relation: str, operand: object) -> Condition:
        arguments: dict[str, Any] = {"key": self._key, "what": self._what, "relation": relation}
        if self._what == "value":
            arguments["data"] = encode_value(operand)
        else:
            arguments["number"] = operand
        return Condition(arguments)


class Key:
    """Creates the conditions of a transaction, as in ``Key("stock").revision == 7`` or ``Key("order/1").absent``.

    Compare a property with ``==``, ``!=``, ``<`` or ``>``. The numbers of a key that does not exist are 0.

    Attributes:
        value: The value. It is compared as stored bytes, so the number 9 is greater than 10.
        revision: As in ``Entry``, like ``create_revision``, ``version`` and ``lease``.
        exists: The condition that the key exists.
        absent: The condition that it does not.
    """

    def __init__(self, key: str) -> None:
        self.value = KeyProperty(key, "value")
        self.revision = KeyProperty(key, "mod")
        self.create_revision = KeyProperty(key, "create")
        self.version = KeyProperty(key, "version")
        self.lease = KeyProperty(key, "lease")
        self.exists = self.create_revision != 0
        self.absent = self.create_revision == 0


class Put(msgspec.Struct, frozen=True):
    """A step that sets a key."""

    key: str
    value: Any
    lease: Lease | int = 0

    def _arguments(self, group: str) -> dict[str, Any]:
        lease = lease_id(self.lease, group)
        return {"do": "put", "key": self.key, "data": encode_value(self.value), "lease": lease}


class Delete(msgspec.Struct, frozen=True):
    """A step that deletes a key or, with ``prefix``, all keys that begin with ``key``."""

    key: str
    prefix: bool = False

    def _arguments(self, group: str) -> dict[str, Any]:
        return {"do": "delete_prefix" if self.prefix else "delete", "key": self.key}


class Get(msgspec.Struct, frozen=True):
    """A step that reads a key as ``type``. It sees the state from before the transaction."""

    key: str
    type: Any = str

    def _arguments(self, group: str) -> dict[str, Any]:
        return {"do": "get", "key": self.key}


Step = Put | Delete | Get


class TransactionResult(msgspec.Struct, frozen=True):
    """The result of ``Keys.transaction``.

    Attributes:
        succeeded: Whether all conditions held.
        revision: The store's revision after the transaction.
        entries: The entries that the ``Get`` steps have found, by key.
    """

    succeeded: bool
    revision: int
    entries: dict[str, Entry[Any]]
