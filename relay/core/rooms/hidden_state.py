"""Lets a migration carry what the pydantic models in a room's state do not show.

A state migrates in its *shown* form, which players get too, and which nodes of every version read. Its *complete* form
is the input from which the models recreate it: with the excluded fields, without the computed ones, and with each field
under a key that validation reads. The delta between the two travels as a *supplement*.

A supplement also has private attributes, and the values behind secrets and serializers. The receiver must be able to
restore it, and no hidden value may end up in a dictionary or a plain text, where players would see it. The sender
therefore restores its own supplement before it sends it.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgspec

from relay.core.rooms.mentions import may_restore_attribute, names_used_by
from relay.core.rooms.private_attributes import encode_private_attributes, set_private_attributes
from relay.core.rooms.room_types import RoomType
from relay.core.rooms.state_deltas import compute_delta, values_differ
from relay.wire.bodies import encode_json
from relay.wire.rooms import apply_delta
from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, is_model_class
from relay.wire.typed.type_hints import parts_of
from relay.wire.typed.value_differences import (
    Difference,
    RecordField,
    compare_values,
    fields_of_class,
    is_secret,
    is_secret_class,
    pydantic_config,
    pydantic_fields,
)

SAVE_REMEDY: Final = "return it from save() and set it in restore()"

_SEQUENCES: Final = (list, tuple, set, frozenset, deque)

_PlacedSecret = tuple[RecordField | None, bytes]
"""The innermost model's field that holds a secret, if there is one, and the secret's encoded value."""


class Supplement(NamedTuple):
    """The encoded delta, or b"" if there is none, and why each of the fields in ``skipped`` is not in it."""

    data: bytes
    skipped: dict[RecordField, str]


class _CannotCarry(Exception):
    """Says why a field cannot migrate, without quoting its value."""


def create_supplement(room_type: RoomType, state: Any, shown: Any) -> Supplement:
    """Return what ``shown``, the decoded JSON of ``state``, lacks."""
    if not room_type.state_models:
        return Supplement(b"", {})
    supplement = _supplement_fields(room_type, state, shown)
    private = encode_private_attributes(
        room_type.room_class, state, lambda: restore_state(room_type, msgspec.to_builtins(shown), supplement.data)
    )
    if not private:
        return supplement
    delta, removed = msgspec.json.decode(supplement.data) if supplement.data else ({}, [])
    return supplement._replace(data=msgspec.json.encode(({**delta, "private": private}, removed)))


def _supplement_fields(room_type: RoomType, state: Any, shown: Any) -> Supplement:
    completer = _Completer(room_type)
    supplement = _build_supplement(completer, room_type, state, shown)
    if completer.secrets and not supplement.data:
        # A secret that cannot migrate must not hold back the others, because the room may restore that one itself.
        completer = _Completer(room_type, withheld=_choose_withheld_secrets(room_type, state, shown, completer.secrets))
        supplement = _build_supplement(completer, room_type, state, shown)
    if completer.secrets and not supplement.data:
        # No secret can migrate. The other hidden fields may still migrate.
        completer = _Completer(room_type, carries_secrets=False)
        supplement = _build_supplement(completer, room_type, state, shown)
    if not completer.serialized:
        return supplement

    # A validator may reverse a serializer, so that is bypassed only if its output does not restore the field.
    losses = _find_losses(room_type, state, shown, supplement)
    lost_fields = completer.serialized
    if losses is not None:
        lost_fields = lost_fields.intersection(field for loss in losses for field in loss.fields)
    if not lost_fields:
        return supplement
    completer = _Completer(room_type, completer.carries_secrets, frozenset(lost_fields), completer.withheld)
    with_originals = _build_supplement(completer, room_type, state, shown)
    skips_shown_field = any(not field.is_excluded for field in with_originals.skipped)
    is_exact = not skips_shown_field and _find_losses(room_type, state, shown, with_originals) == []
    return with_originals if with_originals.data and is_exact else supplement


def _choose_withheld_secrets(
    room_type: RoomType, state: Any, shown: Any, secrets: list[_PlacedSecret]
) -> frozenset[_PlacedSecret]:
    """Return those of ``secrets`` that must stay masked for the others to migrate."""
    # A validator's refusal does not tell which secret it concerns, so each field is left out in turn.
    suspects = dict.fromkeys(field for field, _ in secrets)
    candidates = [frozenset((field, value) for field, value in secrets if field == suspect) for suspect in suspects]
    for withheld in (frozenset(), *candidates):
        lost = _find_lost_secrets(room_type, state, shown, withheld)
        if lost is not None:
            return withheld | lost

    # Several fields are refused, so all are left out, and each is put back if the state stays valid.
    withheld = frozenset(secrets)
    for candidate in candidates:
        lost = _find_lost_secrets(room_type, state, shown, withheld - candidate)
        if lost is not None:
            withheld = (withheld - candidate) | lost
    return frozenset() if withheld.issuperset(secrets) else withheld


def _find_lost_secrets(
    room_type: RoomType, state: Any, shown: Any, withheld: frozenset[_PlacedSecret]
) -> frozenset[_PlacedSecret] | None:
    """Return the secrets that would be restored as something else, such as a text, or None if the state is refused."""
    before = _Completer(room_type, withheld=withheld)
    after = _Completer(room_type)
    try:
        complete = before.complete(state, shown, room_type.state_models)
        restored = room_type.convert_state(msgspec.to_builtins(complete))
        after.complete(restored, shown, room_type.state_models)
    except Exception:  # noqa: BLE001 - from the application's validators; the room's check reports the loss
        return None
    return frozenset(Counter(before.secrets) - Counter(after.secrets))


def _find_losses(room_type: RoomType, state: Any, shown: Any, supplement: Supplement) -> list[Difference] | None:
    """Return how the fields that can migrate would change, or None if the state cannot be restored at all."""
    try:
        # A validator may modify its input, so it gets a deep copy.
        restored = restore_state(room_type, msgspec.to_builtins(shown), supplement.data)
        return [
            difference
            for difference in compare_values("", state, restored)
            if not any(field.is_private or field in supplement.skipped for field in difference.fields)
        ]
    except Exception:  # noqa: BLE001 - from the application's validators; the room's check reports it
        return None


def _build_supplement(completer: _Completer, room_type: RoomType, state: Any, shown: Any) -> Supplement:
    """Return the supplement that ``completer`` finds, or an empty one if it is invalid or would reveal something."""
    try:
        complete = completer.complete(state, shown, room_type.state_models)
        if not values_differ(shown, complete):
            return Supplement(b"", completer.skipped)
        removed: list[tuple[str, ...]] = []
        delta = compute_delta({"state": shown}, {"state": complete}, removed)
        data = msgspec.json.encode((delta, removed))

        restored = _convert_complete(room_type, shown, data)
        is_revealing = _has_further_keys(msgspec.json.decode(encode_json(restored)), shown)
        is_revealing = is_revealing or not _keeps_secrets(restored, completer.secrets)
        reason = "players might then see it, because a union changes its type" if is_revealing else ""
    except Exception as error:  # noqa: BLE001 - from the application's validators; the room migrates without it
        reason = f"the state is not valid with it ({_describe_failure(error)})"
    if reason:
        return Supplement(b"", dict.fromkeys(completer.carried, reason) | completer.skipped)
    return Supplement(data, completer.skipped)


def find_fields_losing_secrets(room_type: RoomType, state: Any, supplement: bytes) -> list[str]:
    """Return the names of the fields with a secret that neither the migration nor the room's ``restore`` recreates."""
    if "pydantic" not in sys.modules:
        return []  # There can be no secrets, so a checkpoint need not walk the state.
    secrets = _locate_secrets(state)
    if not secrets:
        return []
    shown = msgspec.json.decode(encode_json(state))
    try:
        kept = _locate_secrets(restore_state(room_type, shown, supplement))
    except Exception:  # noqa: BLE001 - from the application's validators, which may refuse a secret's asterisks
        kept = set()

    lost_paths = {path or ("state",) for path, _ in secrets - kept}
    may_restore = partial(may_restore_attribute, room_type.room_class)
    return sorted(".".join(path) for path in lost_paths if not any(map(may_restore, path)))


def _locate_secrets(state: Any) -> set[tuple[tuple[str, ...], bytes]]:
    """Return the names of the fields that lead to each secret, with its encoded value. Private ones are left out."""
    secrets = set()
    pending: deque[tuple[tuple[str, ...], Any]] = deque([((), state)])
    seen = set()
    while pending:
        path, part = pending.popleft()
        if is_secret(part):
            secrets.add((path, _encode_secret(part)))
            continue
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, dict):
            pending += [(path, item) for item in part.values()]
        elif isinstance(part, _SEQUENCES):
            pending += [(path, item) for item in part]
        else:
            names = [field.name for field in fields_of_class(part.__class__) if not field.is_private]
            pending += [((*path, name), getattr(part, name, None)) for name in names]
    return secrets


def _unchanged(state: Any) -> Any:
    return state


def restore_state(
    room_type: RoomType,
    shown: Any,
    supplement: bytes,
    adapt: Callable[[Any], Any] = _unchanged,
) -> Any:
    """Recreate a state. Raises ``msgspec.ValidationError`` if it does not fit its annotation.

    Args:
        adapt: Converts the state's JSON values, including the hidden ones, before they are validated.
    """
    # This node may run a later version of the game, with other models or none.
    if supplement and room_type.state_models:
        return _convert_complete(room_type, shown, supplement, adapt)
    return room_type.convert_state(adapt(shown))


def _convert_complete(
    room_type: RoomType, shown: Any, supplement: bytes, adapt: Callable[[Any], Any] = _unchanged
) -> Any:
    delta, removed = msgspec.json.decode(supplement)
    # ``adapt`` may modify its argument, so it gets a deep copy.
    complete = msgspec.to_builtins(apply_delta({"state": shown}, delta, removed))
    state = room_type.convert_state(adapt(complete["state"]))
    if "private" in complete:
        set_private_attributes(state, complete["private"])
    return state


def _describe_failure(error: Exception) -> str:
    """Return the text of a refusal, or only the class of another exception, which might quote a hidden value."""
    return str(error) if isinstance(error, msgspec.ValidationError) else type(error).__name__


def _has_further_keys(new: Any, old: Any) -> bool:
    if isinstance(new, dict) and isinstance(old, dict):
        return any(key not in old or _has_further_keys(item, old[key]) for key, item in new.items())
    if isinstance(new, list) and isinstance(old, list):
        return any(map(_has_further_keys, new, old, strict=False))
    return False


def _keeps_secrets(restored: Any, secrets: list[_PlacedSecret]) -> bool:
    """Return whether each of ``secrets`` is a secret in the ``restored`` state too."""
    if not secrets:
        return True
    kept = filter(is_secret, _walk_parts(restored))
    return Counter(encoded for _, encoded in secrets) <= Counter(map(_encode_secret, kept))


def _encode_secret(secret: Any) -> bytes:
    """Return a secret's value as JSON, or b"" if it has no such form. The room's check reports that loss."""
    from pydantic_core import PydanticSerializationError, to_json

    try:
        return to_json(secret.get_secret_value())
    except PydanticSerializationError:
        return b""


class _Completer:
    """Builds the complete form of one state, by walking through it and its shown form side by side.

    Args:
        bypassed: The fields whose original values it uses, although a validator may expect a serializer's output.
        withheld: The secrets that it leaves masked.

    Attributes:
        carried: The hidden fields that it has added.
        skipped: The hidden fields that it could not add, with the reasons.
        secrets: The secrets whose values it has added.
        serialized: The fields for which it has kept a serializer's output, but which could be bypassed.
    """

    def __init__(
        self,
        room_type: RoomType,
        carries_secrets: bool = True,
        bypassed: frozenset[RecordField] = frozenset(),
        withheld: frozenset[_PlacedSecret] = frozenset(),
    ) -> None:
        self.carries_secrets = carries_secrets
        self._bypassed = bypassed
        self.withheld = withheld
        self.secrets: list[_PlacedSecret] = []
        self.serialized: set[RecordField] = set()
        self.carried: dict[RecordField, None] = {}
        self.skipped: dict[RecordField, str] = {}
        self._has_converter = bool(room_type.state_converter)
        self._used_by_restore = names_used_by(room_type.room_class, "restore")
        names = names_used_by(room_type.room_class, "save") & self._used_by_restore
        # A room that carries a field itself may rely on finding it empty, as ``self.state.deck += saved`` does.
        self._carried_by_room = names if "state" in names else set()

    def complete(self, value: Any, shown: Any, classes: frozenset[type], field: RecordField | None = None) -> Any:
        """Return the complete form of ``value``, a part of ``field``. Only ``classes`` will be restored as such."""
        if not classes:
            return shown
        for cls in type(value).__mro__:
            if cls in classes:
                if is_secret(value):
                    return self._complete_secret(value, shown, field)
                return self._complete_model(cls, value, shown)

        if isinstance(value, _SEQUENCES) and isinstance(shown, list) and len(value) == len(shown):
            return [self.complete(*pair, classes, field) for pair in zip(value, shown, strict=True)]
        if isinstance(shown, dict):
            items = _items_by_shown_key(value, shown)
            return {key: self.complete(items.get(key), item, classes, field) for key, item in shown.items()}
        return shown

    def _complete_secret(self, secret: Any, shown: Any, field: RecordField | None) -> Any:
        if not self.carries_secrets:
            return shown
        encoded = _encode_secret(secret)
        if not encoded or (field, encoded) in self.withheld:
            return shown
        self.secrets.append((field, encoded))
        return msgspec.json.decode(encoded)

    def _keeps_serialized(self, plans: list[_FieldPlan]) -> bool:
        """Return whether to keep the output of the serializer that writes these fields, and note them if in doubt."""
        fields = {plan.field for plan in plans}
        if self._has_converter or any(field.name in self._used_by_restore for field in fields):
            return True  # The room's own code may expect that output.
        self.serialized |= fields
        return self._bypassed.isdisjoint(fields)

    def _complete_model(self, cls: Any, model: Any, shown: Any) -> Any:
        decorators = cls.__pydantic_decorators__
        plans = _plan_fields(cls)
        is_root = getattr(cls, "__pydantic_root_model__", False)
        if decorators.model_serializers:
            if self._keeps_serialized(plans):
                return shown
            if is_root:
                return self._encode_field(plans[0], model)
            shown = {}  # Its keys need not have anything to do with its fields, so all of those count as hidden.
        if is_root:
            return self._complete_field(plans[0], model, shown)
        if not isinstance(shown, dict):
            return shown

        known_keys = {computed.info.alias or name for name, computed in decorators.computed_fields.items()}
        known_keys.update(plan.written_key for plan in plans)
        complete = {key: item for key, item in shown.items() if key not in known_keys}
        for plan in plans:
            if plan.written_key in shown and not plan.field.info.exclude:
                complete[plan.read_key] = self._complete_field(plan, model, shown[plan.written_key])
            elif plan.field.name not in self._carried_by_room or plan.field.info.is_required():
                try:
                    complete[plan.read_key] = self._encode_field(plan, model)
                    self.carried[plan.field] = None
                except _CannotCarry as reason:
                    if getattr(model, plan.field.name, None) is not plan.field.info.default:
                        self.skipped[plan.field] = str(reason)
        return complete

    def _complete_field(self, plan: _FieldPlan, model: Any, shown: Any) -> Any:
        if not plan.has_serializer:
            return self.complete(getattr(model, plan.field.name), shown, plan.classes, plan.field)
        if plan.field.name in self._carried_by_room or (plan.has_validator and self._keeps_serialized([plan])):
            return shown  # That code may expect what the serializer writes.
        try:
            return self._encode_field(plan, model)
        except _CannotCarry:
            return shown  # The room's check reports it if this loses anything.

    def _encode_field(self, plan: _FieldPlan, model: Any) -> Any:
        """Return the complete form of a field by its type alone. Raises ``_CannotCarry`` unless it comes back equal."""
        value = getattr(model, plan.field.name, None)
        _require_encodable(value, model, self.carries_secrets)
        may_be_reversed = plan.has_validator and plan.field not in self._bypassed
        try:
            adapter = _list_adapter(plan.field, keeps_metadata=may_be_reversed or not plan.has_serializer)
            [shown] = adapter.dump_python([value], mode="json", by_alias=True, warnings=False)
            complete = self.complete(value, shown, plan.classes, plan.field)
            [restored] = adapter.validate_json(msgspec.json.encode([complete]))
        except Exception as error:  # noqa: BLE001 - from pydantic or the application; it becomes a warning
            raise _CannotCarry(f"it cannot be encoded and read as its type ({type(error).__name__})") from None

        for difference in compare_values("", value, restored):
            # What a model inside the field hides in its turn gets a warning of its own.
            if not any(field.is_private or field.is_excluded for field in difference.fields):
                raise _CannotCarry(f"a value in it {difference.change} in JSON")
        return complete


def _items_by_shown_key(value: Any, shown: dict[str, Any]) -> dict[str, Any]:
    """Return the children of a dictionary, a struct or a dataclass, under the keys that they have in JSON."""
    if isinstance(value, dict):
        has_converted_keys = len(value) == len(shown) and value.keys() != shown.keys()
        return dict(zip(shown, value.values(), strict=True)) if has_converted_keys else value
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    if is_model_class(type(value)):
        return {}  # It is not declared, so it will be restored as a dictionary.
    return {field.name: getattr(value, field.name, None) for field in fields_of_class(value.__class__)}


def _require_encodable(value: Any, owner: Any, allows_secrets: bool) -> None:
    """Raise ``_CannotCarry`` if even an attempt to encode ``value``, a field of ``owner``, could do harm."""
    for part in _walk_parts(value):
        if part is owner:
            raise _CannotCarry("it refers back to its own model")
        if isinstance(part, Iterator):
            raise _CannotCarry("encoding it would use up an iterator")
        if is_secret(part) and not allows_secrets:
            raise _CannotCarry("it holds a secret, and not all of the state's secrets would come back as such")


def _walk_parts(value: Any) -> Iterator[Any]:
    """Yield ``value`` and each object in it once, except for private attributes."""
    pending = deque([value])
    seen = set()
    while pending:
        part = pending.popleft()
        if id(part) in seen:
            continue
        seen.add(id(part))
        yield part
        if isinstance(part, dict):
            pending += part.values()
        elif isinstance(part, _SEQUENCES):
            pending += part
        else:
            fields = fields_of_class(part.__class__)
            pending += [getattr(part, field.name, None) for field in fields if not field.is_private]


class _FieldPlan(NamedTuple):
    """What the declaration of a model's field says. ``classes`` are pydantic's records and secrets in its type."""

    field: RecordField
    written_key: str
    read_key: str
    classes: frozenset[type]
    has_serializer: bool
    has_validator: bool


@lru_cache(CACHED_TYPES_MAX)
def _plan_fields(cls: Any) -> list[_FieldPlan]:
    return [_plan_field(cls, name) for name in pydantic_fields(cls)]


def _plan_field(cls: Any, name: str) -> _FieldPlan:
    field = RecordField(cls, name)
    parts = parts_of(field.info.rebuild_annotation())
    modules = {type(part).__module__ for part in parts}
    decorators = cls.__pydantic_decorators__

    def applies(*groups: dict[str, Any]) -> bool:
        return any({name, "*"} & set(each.info.fields) for group in groups for each in group.values())

    has_validator = (
        "pydantic.functional_validators" in modules
        or applies(decorators.field_validators, decorators.validators)
        or bool(decorators.model_validators or decorators.root_validators)
    )
    keeps_key = field.written_key in field.read_keys or not field.read_keys
    return _FieldPlan(
        field=field,
        written_key=field.written_key,
        read_key=field.written_key if keeps_key else field.read_keys[0],
        classes=frozenset(
            part for part in parts if is_secret_class(part) or (isinstance(part, type) and pydantic_fields(part))
        ),
        has_serializer="pydantic.functional_serializers" in modules or applies(decorators.field_serializers),
        has_validator=has_validator,
    )


@lru_cache(CACHED_TYPES_MAX)
def _list_adapter(field: RecordField, keeps_metadata: bool) -> Any:
    """Return an adapter for lists of a field's values. One for a bare model would refuse the owner's configuration."""
    from pydantic import TypeAdapter

    annotation = field.info.rebuild_annotation() if keeps_metadata else field.info.annotation
    return TypeAdapter(list[annotation], config=pydantic_config(field.owner))  # type: ignore[valid-type]
