"""Reports the unknown arguments of the key-value procedures, where an ignored condition would let a write through."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.errors import BadBody
from relay.util.log_throttle import LogThrottle, suppressed_suffix

log = Logger(namespace="relay.app")

SETTING: Final = "handlers.strict_key_arguments"
WARNING_PERIOD_S: Final = 60.0
NAME_CHARACTERS_MAX: Final = 60

Decode = Callable[[bytes], Any]


class UnknownArguments:
    """Warns of one procedure's unknown arguments, or refuses them if ``is_strict``."""

    def __init__(self, procedure: str, is_strict: bool, clock: IReactorTime) -> None:
        self._procedure = procedure
        self._is_strict = is_strict
        self._throttle = LogThrottle(clock, WARNING_PERIOD_S)

    def watch(self, decode: Callable[..., Any], body_type: type[msgspec.Struct]) -> Decode:
        """Return a function that decodes a body as ``body_type`` with msgspec's ``decode``, and reports other keys."""
        closed_type = msgspec.defstruct(body_type.__name__, [], bases=(body_type,), forbid_unknown_fields=True)

        def decode_and_report(body: bytes) -> Any:
            try:
                arguments = decode(body, type=closed_type)
            except msgspec.ValidationError as error:
                arguments = decode(body, type=body_type)  # This raises again unless an unknown key was the cause.
                name = str(error).partition("`")[2].removesuffix("`")
                known = ", ".join(body_type.__struct_fields__)
                # The name is the caller's own text and may be a misplaced secret, so it stays out of the log.
                label = repr(name[:NAME_CHARACTERS_MAX]) if self._is_strict else "of the name that a caller used"
                self._report(f"{self._procedure} has no argument {label}; it takes {known}")
            self._check_operands(getattr(arguments, "compare", None) or ())
            return arguments

        return decode_and_report

    def _check_operands(self, conditions: Iterable[Any]) -> None:
        """Report a transaction's condition whose operand is in the wrong field, and so would count as 0."""
        for condition in conditions:
            if condition.what != "value" and (condition.value or condition.data):
                self._report(f"{self._procedure} has no argument value or data for {condition.what}; it takes number")

    def _report(self, problem: str) -> None:
        if self._is_strict:
            raise BadBody(problem)
        suppressed = self._throttle.check(self._procedure)
        if suppressed is not None:
            log.warn(
                "{problem}. The argument was ignored; set {setting} to refuse such calls{more}",
                problem=problem,
                setting=SETTING,
                more=suppressed_suffix(suppressed),
            )
