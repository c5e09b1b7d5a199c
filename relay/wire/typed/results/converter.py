"""Converts a handler's result to the value that is sent, and refuses one that does not fit its annotation."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from operator import or_
from types import NoneType
from typing import Any

from relay.wire.typed.pydantic_bodies import Validator
from relay.wire.typed.results.annotations import function_of, result_type_of
from relay.wire.typed.results.shapes import shape_of
from relay.wire.typed.results.traversal import Traversal, misfit_error
from relay.wire.typed.type_hints import members_of
from relay.wire.typed.unenforced import result_gaps


class ResultConverter:
    """Applies one handler's return annotation to its results.

    Args:
        validates_instances: Whether pydantic validates the whole result if the annotation has models, as for the
            calls of plugins. Otherwise it only converts rows, because a model's validators may change a room's state.

    Attributes:
        is_needed: Whether the annotation can make a difference. If not, ``convert`` need not be called.
        gaps: Describes the parts of the annotation that ``for_handler`` has found it cannot apply.
    """

    def __init__(self, annotation: Any, validates_instances: bool = False) -> None:
        self._shape = shape_of(annotation)
        validator = self._shape.validator if validates_instances else None
        self._models = validator if validator is not None and validator.has_models else None
        self.is_needed = self._shape.needs_check or self._models is not None
        self.gaps: list[str] = []
        # msgspec would write the bytes beside a model in another way than pydantic does for a call.
        self._may_skip = self._shape.validator is self._shape.nested_validator

    @classmethod
    def for_handler(cls, handler: Callable[..., Any], envelope: type | None = None) -> ResultConverter:
        """Return the converter for a handler whose annotations need not be valid. The caller must refuse its ``gaps``.

        Args:
            envelope: A class in which the handler may wrap a result. The converter is for the value inside it.
        """
        where = getattr(function_of(handler), "__qualname__", "a handler")
        try:
            annotation = _without_envelope(result_type_of(handler), envelope)
            converter = cls(annotation)
        except Exception as error:  # noqa: BLE001 - a postponed annotation is an expression, and can raise anything
            converter = cls(Any)
            converter.gaps.append(
                f"the results of {where} cannot be filtered, because its return annotation cannot be resolved "
                f"({error}); import its types at the top of the module, and not under TYPE_CHECKING"
            )
        else:
            converter.gaps += (f"{where}: {gap}" for gap in result_gaps(annotation))
        return converter

    def convert(self, result: Any, keeps_bytes: bool = False) -> Any:
        """Return the value to encode for ``result``, which is not modified.

        Args:
            keeps_bytes: Whether the codec can represent bytes.

        Raises:
            TypeError, ValueError, RecursionError: The result does not fit the annotation, or cannot be encoded.
        """
        if type(result) in self._shape.plain_types:
            return result
        if self._models is not None:
            return self._convert_to_models(self._models, result, keeps_bytes)

        try:
            if not self.is_needed or (self._may_skip and self._shape.is_exact(result)):
                return result
        except RecursionError:
            pass  # The traversal needs no recursion.
        traversal = Traversal(keeps_bytes)
        return _checked(traversal.run(self._shape, result), traversal)

    def _convert_to_models(self, validator: Validator, result: Any, keeps_bytes: bool) -> Any:
        traversal = Traversal(keeps_bytes)
        return _checked(traversal.write_instances(self._shape, validator, validator.narrow(result)), traversal)


def _checked(output: Any, traversal: Traversal) -> Any:
    if traversal.differences.form:
        raise misfit_error(traversal.differences.form)
    return output


def _without_envelope(annotation: Any, envelope: type | None) -> Any:
    """Return ``User`` for ``User | Answer``, and ``Any`` if the annotation says nothing about the wrapped value."""
    members = members_of(annotation)
    if envelope is None or envelope not in members:
        return annotation
    others = [member for member in members if member is not envelope]
    if all(member is NoneType for member in others):
        return Any
    return reduce(or_, others)
