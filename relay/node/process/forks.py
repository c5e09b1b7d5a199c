"""Undoes the node's process-wide changes in a forked child, such as a process of the application's pool.

A child inherits the collector's thresholds and the signal handlers, but not the reactor that makes them work. It also
inherits the node's sockets and locks, which it releases. The application's own settings, handlers and descriptors are
left alone. These changes of the node stay too:

- SIGINT, SIGHUP, SIGUSR1 and SIGUSR2 have no effect. They are commands for the node, which a terminal or ``killall``
  also sends to its children, and these must be able to finish their work during a graceful stop.
- Output and log records go to the node's log, whose writer needs no reactor. Its other observers are bounded queues.
- Frozen objects stay frozen. Scanning them would copy the node's memory, and finalize objects that belong to the node.
- glibc's allocator keeps its settings, which cannot be reset, and which do not depend on the node's periodic trimming.
"""

from __future__ import annotations

import os
import signal
import threading
from functools import cache
from typing import Final

from relay.node.process.garbage_collection import restore_automatic_collections
from relay.node.process.signals import STOPPING
from relay.node.process.standard_streams import discard_unfinished_lines
from relay.node.process.watchdog import INTERRUPT
from relay.util import platforms
from relay.util.fork_descriptors import release_marked_descriptors
from relay.util.gil import restore_switch_interval

_RESTORED_SIGNALS: Final = (*platforms.available_signals("SIGCHLD"), signal.SIGTERM, *INTERRUPT)
_NODE_PACKAGES: Final = ("relay", "twisted", "__main__")
"""Where the node's signal handlers are defined. Those of a secondary worker are in its main module."""

_forking_thread = threading.local()


@cache
def prepare_for_forks() -> None:
    """Register the hooks, once. Call this after twistd has forked its daemon, and before any plugin is imported."""
    if platforms.IS_POSIX:
        os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_child)


def _block_signals() -> None:
    # A child can be terminated before its hook has run. It would lose that signal, and the node would count it as its
    # own, because the two still share the wake-up descriptor.
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOPPING)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


def _reset_child() -> None:
    signal.set_wakeup_fd(-1)
    for number in _RESTORED_SIGNALS:
        if _is_handled_by_node(number):
            signal.signal(number, signal.SIG_DFL)
    _unblock_signals()

    restore_automatic_collections()
    restore_switch_interval()
    discard_unfinished_lines()
    release_marked_descriptors()


def _is_handled_by_node(number: int) -> bool:
    module = getattr(signal.getsignal(number), "__module__", None) or ""
    return module.partition(".")[0] in _NODE_PACKAGES
