"""Keeps the precision and rounding that one thread sets for ``decimal`` from reaching other work.

``decimal`` keeps them in a mutable object, to which a context variable only refers. Once an import has done any
arithmetic, all copies of the context variables therefore share that object.

Each function in a thread, and each job of a ``Worker``, gets its own copy. Handlers and hooks on the event loop do not,
because that would add about a third to the CPU time of a small handler. Nor do the threads of ``asyncio.to_thread`` in
an embedded node.
"""

from __future__ import annotations

import decimal
from collections.abc import Callable


def call_with_own_decimal_context[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Replace the decimal context with a copy, and call ``function``. Run this in the work's own ``Context``."""
    decimal.setcontext(decimal.getcontext().copy())
    return function(*args, **kwargs)
