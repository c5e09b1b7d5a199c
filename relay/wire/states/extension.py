"""Loads ``_states.c``, which documents these functions.

Without the extension, ``compute_delta`` and ``values_differ`` are written in Python, and the others are None.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from relay.wire import rooms
from relay.wire.rooms import State
from relay.wire.speedups import import_extension

VERSION: Final = 3

CopyState = Callable[[object, State | None], Any]
ComputeDelta = Callable[[State, State, list[tuple[str, ...]]], State]
SearchCell = Callable[[list[tuple[float, float, Any]], float, float, float, Mapping[Any, Any], dict[Any, Any]], bool]

_module: Final = import_extension("relay.wire.states._states", VERSION)
prepare: Callable[..., None] | None = _module and _module.prepare
copy_state: CopyState | None = _module and _module.copy_state
search_cell: SearchCell | None = _module and _module.search_cell
compute_delta: ComputeDelta = rooms.compute_delta if _module is None else _module.compute_delta
values_differ: Callable[[Any, Any], bool] = rooms.values_differ if _module is None else _module.values_differ
