"""Makes stand-ins for the application's exceptions, which an error tracker can be given safely.

A tracker reads an exception's text, its chained exceptions, and the local variables of every frame in its traceback.
A stand-in has the name of the original's type and passes ``isinstance`` for it, but its texts are masked. In its
traceback, the application's frames are the real ones, and relay's are replaced by frames without variables.

The original is never changed, and no text is masked until it is read.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from types import FrameType, FunctionType, TracebackType
from typing import Any, Final

from twisted.python.failure import Failure

from relay.util.error_text import format_message

RELATED_EXCEPTIONS_MAX: Final = 100
"""How many causes and members of groups are kept with an exception."""

_PRIVATE_PACKAGES: Final = frozenset({"relay", "twisted", "autobahn", "txaio", "jwt"})
"""relay, and the libraries to which it passes credentials."""
_CACHE_SIZE: Final = 1024

Mask = Callable[[str], str]


class _StandIn(Exception):
    """The base class of the stand-ins. Attributes that it lacks are read from the original, and masked."""

    # Slots keep the original out of ``vars()``, which some trackers send.
    __slots__ = ("_mask", "_original")

    def __init__(self, original: BaseException, mask: Mask) -> None:
        super().__init__()
        self._original = original
        self._mask = mask

    @property  # type: ignore[misc]  # It is read-only here.
    def __class__(self) -> type[Any]:
        # Applications filter a tracker's events with ``isinstance``.
        return type(self._original)

    @property
    def args(self) -> tuple[Any, ...]:  # type: ignore[override]  # as above
        """The original's arguments, masked."""
        return tuple(self._mask_value(argument) for argument in self._original.args)

    def __str__(self) -> str:
        return self._mask(format_message(self._original))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"

    def __getattr__(self, name: str) -> Any:
        if name == "exceptions":  # Trackers follow this attribute, so only a group's masked members may be in it.
            raise AttributeError(name)
        try:
            value = getattr(self._original, name)
            if name == "__notes__":
                return [self._mask_value(note) for note in value]
            return self._mask_value(value)
        except Exception:  # noqa: BLE001 - the application's properties may raise anything
            raise AttributeError(name) from None

    def _mask_value(self, value: object) -> object:
        """Return ``value`` itself, or its masked text if that reveals a secret."""
        text = str(value)
        masked = self._mask(text)
        return value if masked == text else masked


def mask_exception(error: BaseException | Failure, mask: Mask) -> BaseException:
    """Return a stand-in for ``error``, whose texts have passed through ``mask``."""
    exception = error.value if isinstance(error, Failure) else error
    assert exception is not None
    stand_in = _copy_with_relatives(exception, mask, {})
    assert stand_in is not None

    # A failure that has waited in a Deferred has given up its traceback, and kept only a summary.
    if isinstance(error, Failure) and exception.__traceback__ is None:
        for function, file, line, *_ in reversed(error.frames):
            frame = _empty_frame(file, function, None)
            stand_in.__traceback__ = TracebackType(stand_in.__traceback__, frame, -1, line or 0)
    return stand_in


def _copy_with_relatives(original: BaseException | None, mask: Mask, copies: dict[int, _StandIn]) -> _StandIn | None:
    """Copy an exception with its cause, context and members. ``copies`` holds those made so far, by ``id``."""
    if original is None:
        return None
    if id(original) in copies:
        return copies[id(original)]
    if len(copies) > RELATED_EXCEPTIONS_MAX:
        return None

    kind = type(original)
    stand_in = _stand_in_class(kind.__module__, kind.__name__, kind.__qualname__)(original, mask)
    copies[id(original)] = stand_in
    stand_in.__traceback__ = _hide_private_variables(original.__traceback__)
    stand_in.__cause__ = _copy_with_relatives(original.__cause__, mask, copies)
    stand_in.__context__ = _copy_with_relatives(original.__context__, mask, copies)
    stand_in.__suppress_context__ = original.__suppress_context__  # Setting the cause has changed it.
    if isinstance(original, BaseExceptionGroup):
        members = [_copy_with_relatives(member, mask, copies) for member in original.exceptions]
        vars(stand_in)["exceptions"] = tuple(member for member in members if member is not None)
    return stand_in


@functools.lru_cache(_CACHE_SIZE)
def _stand_in_class(module: str, name: str, qualified_name: str) -> type[_StandIn]:
    # It does not inherit from the original's class, which may be final or register its subclasses.
    return type(name, (_StandIn,), {"__module__": module, "__qualname__": qualified_name})


def _hide_private_variables(first: TracebackType | None) -> TracebackType | None:
    """Return a copy of a traceback in which the frames of ``_PRIVATE_PACKAGES`` have no variables."""
    steps = []
    step = first
    while step is not None:
        steps.append(step)
        step = step.tb_next

    copy = None
    for step in reversed(steps):
        frame = step.tb_frame
        instruction = step.tb_lasti
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] in _PRIVATE_PACKAGES:
            frame = _empty_frame(frame.f_code.co_filename, frame.f_code.co_name, module)
            instruction = -1
        copy = TracebackType(copy, frame, instruction, step.tb_lineno or 0)
    return copy


@functools.lru_cache(_CACHE_SIZE)
def _empty_frame(file: str, function: str, module: str | None) -> FrameType:
    """Return a frame that has a location but no variables. It is that of a generator which never starts."""

    def template() -> Iterator[None]:
        yield

    code = template.__code__.replace(co_filename=file, co_name=function, co_qualname=function)
    frame: FrameType = FunctionType(code, {"__name__": module})().gi_frame
    return frame
