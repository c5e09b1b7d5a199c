"""The type of the settings that open the key-value store to local clients."""

from typing import Literal

LocalAccess = Literal["auto", "permitted"]
