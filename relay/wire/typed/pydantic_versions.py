"""Decides whether the application's pydantic can be used, and warns if relay is not tested with that version."""

from __future__ import annotations

import logging
import re
import sys
from functools import cache
from typing import Final

OLDEST_TESTED: Final = (2, 11)
FIRST_UNTESTED: Final = (3, 0)

_REMEDY: Final = "install 'pydantic>=2.11,<3'"

log = logging.getLogger("relay.values")


def is_usable() -> bool:
    """Return whether pydantic 2 or later has been imported. A later one is tried, so that its checks stay on."""
    return _parse(_loaded_version()) >= (2, 0)


def stops_early_in_dictionaries() -> bool:
    """Return whether the imported pydantic supports ``fail_fast`` for dictionaries."""
    return _parse(_loaded_version()) >= (2, 12)


def describe_unchecked(cls: type) -> str:
    """Return a sentence with the remedy if ``cls`` or one of its bases comes from pydantic 1, and otherwise ""."""
    if _has_base_in(cls, "pydantic.v1."):
        return "relay does not check the types and constraints of pydantic.v1; use those of pydantic 2"
    version = _loaded_version()
    if version and not is_usable() and _is_from_pydantic(cls):
        return f"relay does not check the types and constraints of pydantic {version}; {_REMEDY}"
    return ""


def warn_if_untested(cls: type) -> None:
    """Log a warning, once, if ``cls`` or one of its bases comes from an untested version of pydantic."""
    version = _loaded_version()
    if warning := describe_unchecked(cls):
        _warn_once(warning)
    elif _is_from_pydantic(cls) and not OLDEST_TESTED <= _parse(version) < FIRST_UNTESTED:
        _warn_once(f"relay is not tested with pydantic {version}, but validates with it; if that fails, {_REMEDY}")


def _is_from_pydantic(cls: type) -> bool:
    is_dataclass = hasattr(cls, "__pydantic_validator__") or hasattr(cls, "__pydantic_model__")
    return is_dataclass or _has_base_in(cls, "pydantic.", "annotated_types")


def _has_base_in(cls: type, *module_prefixes: str) -> bool:
    return any(str(base.__module__).startswith(module_prefixes) for base in cls.__mro__)


def _loaded_version() -> str:
    return str(getattr(sys.modules.get("pydantic"), "VERSION", ""))


@cache
def _parse(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


@cache
def _warn_once(text: str) -> None:
    log.warning(text)
