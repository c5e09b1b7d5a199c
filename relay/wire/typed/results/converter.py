"""Converts a handler's result to the value that is sent, and warns its author if the two disagree.

A warning names a key, but never its value, and is logged once for each handler. Without ``Mode.SERIALIZE``, there is
also one for a serializer, computed field or alias that is not applied. A plain dictionary from a call that is declared
to return models is always examined completely.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from relay.wire.typed.pydantic_bodies import Validator, is_model_class
from relay.wire.typed.results.annotations import function_of, result_type_of
from relay.wire.typed.results.shapes import shape_of
from relay.wire.typed.results.traversal import Differences, Mode, Traversal
from relay.wire.typed.type_hints import parts_of
from relay.wire.typed.unenforced import result_gaps

SAMPLING_PERIOD: Final = 100
"""Where relay only warns, it looks at this many results of a handler, and then at one in this many."""
SAMPLE_STEPS_MAX: Final = 200
"""It compares only the beginning of such a result, because all of it would take far longer than encoding it."""


class ResultPolicy(NamedTuple):
    """How results are treated.

    Attributes:
        warn: Logs a warning.
        filter_remedy: Tells the reader of a warning how to choose ``Mode.FILTER``.
        serialize_remedy: The same for ``Mode.SERIALIZE``.
        on_gap: Is told of each part of a handler's annotation that cannot be applied. By default, that is a warning,
            unless results are sent whole anyway.
    """

    mode: Mode
    warn: Callable[[str], None]
    filter_remedy: str = "set handlers.validate_results"
    serialize_remedy: str = "set handlers.validate_results and handlers.serialize_results, or defaults_version: 1"
    on_gap: Callable[[str], None] | None = None

    def report_gap(self, text: str) -> None:
        """Report a part of an annotation that cannot be applied."""
        if self.on_gap is not None:
            self.on_gap(text)
        elif self.mode is not Mode.WARN:
            self.warn(text)

    def for_annotation(self, annotation: Any) -> ResultPolicy:
        """Return the policy for a return annotation. ``validate_results`` alone covers only those that name models."""
        has_models = any(map(is_model_class, parts_of(annotation)))
        return self if has_models else self.without_filter_mode()

    def without_filter_mode(self) -> ResultPolicy:
        """Return the policy for results that are sent whole, unless the mode is ``Mode.SERIALIZE``."""
        if self.mode is Mode.SERIALIZE:
            return self
        return self._replace(mode=Mode.WARN, filter_remedy=self.serialize_remedy)


class ResultConverter:
    """Applies one handler's return annotation to its results.

    Args:
        where: The handler's name, for warnings.
        refuses_misfits: Whether a result fails if it does not fit an annotation of pydantic models. That is so for the
            calls of plugins, which also convert models and database rows in every mode.

    Attributes:
        is_needed: Whether the annotation can make a difference. If not, ``convert`` need not be called.
    """

    def __init__(self, annotation: Any, where: str, policy: ResultPolicy, refuses_misfits: bool = False) -> None:
        self._shape = shape_of(annotation)
        self._where = where
        self._policy = policy
        self._only_warns = policy.mode is Mode.WARN
        validator = self._shape.validator if refuses_misfits else None
        self._models = validator if validator is not None and validator.has_models else None
        self.is_needed = self._shape.needs_check or self._models is not None
        # msgspec would write the bytes beside a model in another way than pydantic does for a call.
        self._may_skip = policy.mode is not Mode.SERIALIZE or self._shape.validator is self._shape.nested_validator
        self._count = 0
        self._has_warned_of_key = False
        self._has_warned_of_form = False

    @classmethod
    def for_handler(cls, handler: Callable[..., Any], policy: ResultPolicy) -> ResultConverter:
        """Return the converter for a handler whose annotations need not be valid at run time."""
        where = getattr(function_of(handler), "__qualname__", "a handler")
        try:
            annotation = result_type_of(handler)
            converter = cls(annotation, where, policy.for_annotation(annotation))
        except Exception as error:  # noqa: BLE001 - a postponed annotation is an expression, and can raise anything
            policy.report_gap(
                f"the results of {where} are sent whole, because its return annotation cannot be resolved "
                f"({error}); import its types at the top of the module"
            )
            return cls(Any, where, policy)
        for gap in result_gaps(annotation):
            policy.report_gap(f"{where}: {gap}")
        return converter

    def convert(self, result: Any, keeps_bytes: bool = False) -> Any:
        """Return the value to encode for ``result``, which is not modified.

        Args:
            keeps_bytes: Whether the codec can represent bytes.

        Raises:
            TypeError, ValueError, RecursionError: The result cannot be encoded, or see ``refuses_misfits``.
        """
        if self._models is not None:
            return self._convert_to_models(self._models, result, keeps_bytes)
        if self._only_warns:
            # Looking at a large result takes longer than encoding it.
            self._count += 1
            if self._count < SAMPLING_PERIOD or not self._count % SAMPLING_PERIOD:
                self._inspect(result, SAMPLE_STEPS_MAX)
            return result

        try:
            if not self.is_needed or (self._may_skip and self._shape.is_exact(result)):
                return result
        except RecursionError:
            pass  # The traversal needs no recursion.
        return self._rebuild(result, keeps_bytes)

    def _rebuild(self, result: Any, keeps_bytes: bool) -> Any:
        traversal = Traversal(self._policy.mode, keeps_bytes)
        converted = traversal.run(self._shape, result)
        self._warn_of_form(traversal.differences)
        return converted

    def _convert_to_models(self, validator: Validator, result: Any, keeps_bytes: bool) -> Any:
        if self._only_warns and _is_plain(result):
            self._inspect(result)
            return result
        narrowed = validator.narrow(result)
        if self._only_warns:
            return validator.serialize(narrowed, keeps_bytes)
        try:
            output = validator.serialize(narrowed, keeps_bytes, strict=True)
        except ValueError:
            # An instance is not validated again, so a row may have been assigned to one of its fields.
            output = validator.serialize(narrowed, keeps_bytes)
            if self._policy.mode is Mode.SERIALIZE and self._shape.may_mask:
                # The call has not failed, but pydantic has written that row without its model's serializers.
                return self._rebuild(narrowed, keeps_bytes)
        else:
            if not self._shape.has_duck_typing:
                return output
        return Traversal(Mode.FILTER).filter_serialized(self._shape, output)

    def _inspect(self, result: Any, steps_max: float = math.inf) -> None:
        """Warn if ``result``, which is sent as it is, differs from the annotation."""
        if self._has_warned_of_key or not self.is_needed:
            return
        traversal = Traversal(Mode.WARN, steps_max=steps_max)
        try:
            if self._shape.is_exact(result):
                return
            traversal.run(self._shape, result)
        except RecursionError:
            return  # Whether such a result can be sent is for the encoder to say.
        except Exception as error:  # noqa: BLE001 - a mere diagnosis must not fail the call
            self._has_warned_of_key = True
            self._policy.warn(f"the results of {self._where} cannot be compared with its annotation: {error!r}")
            return

        if not traversal.differences.undeclared:
            self._warn_of_form(traversal.differences)
            return
        self._has_warned_of_key = True
        self._policy.warn(
            f"{self._where} has sent the key {traversal.differences.undeclared[0]!r}, which its return annotation "
            f"does not declare; to leave such keys out, {self._policy.filter_remedy}"
        )

    def _warn_of_form(self, differences: Differences) -> None:
        if self._has_warned_of_form or not differences.form:
            return
        self._has_warned_of_form = True
        remedy = f"to apply the annotation, {self._policy.serialize_remedy}"
        if self._policy.mode is Mode.SERIALIZE:
            remedy = "return a value of that type, or correct the annotation"
        self._policy.warn(
            f"{self._where} has sent a result that differs from its return annotation: {differences.form}; {remedy}"
        )


def _is_plain(result: Any) -> bool:
    """Return whether msgspec can encode ``result``."""
    try:
        msgspec.to_builtins(result)
    except TypeError:
        return False
    return True
