"""Value types shared by the configuration's structs: bounded numbers, names and secrets.

Setting names include their unit: ``_s`` for seconds, ``_ms`` for milliseconds, ``_bytes`` for bytes and ``_per_s`` for
rates. ``_max`` and ``_min`` mark limits. A number without a unit is a count.
"""

import functools
from typing import Annotated, Final, Literal, NamedTuple, get_args, get_type_hints

import msgspec
from msgspec import Meta

from relay.config._markers import INPUT_PATH
from relay.wire._masked_repr import masked_repr

WHOLE_MAX: Final = 2**53 - 1
"""The largest whole number that every JSON parser reads exactly."""
SECONDS_MAX: Final = 366 * 24 * 3600
"""The longest configurable duration, one year. The bound also rules out infinity."""
NAME_BYTES_MAX: Final = 255

Count = Annotated[int, Meta(ge=0, le=WHOLE_MAX)]
Positive = Annotated[int, Meta(gt=0, le=WHOLE_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=SECONDS_MAX)]
PositiveSeconds = Annotated[float, Meta(gt=0, le=SECONDS_MAX)]
Percent = Annotated[int, Meta(gt=0, le=100)]
Text = Annotated[str, Meta(min_length=1)]
Name = Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of configuration sections. Unknown keys are errors."""

    def __repr__(self) -> str:
        return masked_repr(self, *_secret_settings(type(self)))


class SecretRef(Section, frozen=True, kw_only=True):
    """A reference to a secret in a file or an environment variable. Set exactly one of the two."""

    file: Annotated[
        str, Meta(description="file that contains the secret; newlines at its end are ignored"), INPUT_PATH
    ] = ""
    env: Annotated[str, Meta(description="environment variable that holds the secret")] = ""


Secret = str | SecretRef


@functools.cache
def _secret_settings(section: type) -> list[str]:
    """Return the settings of the type ``Secret``, and any free-form ones, which may hold a ``sasl.password``."""
    free_form = ("options", "plugin_settings", "protocol_settings")
    return [name for name, hint in get_type_hints(section).items() if SecretRef in get_args(hint) or name in free_form]


class Sent(NamedTuple):
    """Configuration that is supplied as text instead of as a file."""

    text: str
    format: Literal["yaml", "toml"]
    """The syntax of ``text``. JSON is parsed as ``yaml``."""
