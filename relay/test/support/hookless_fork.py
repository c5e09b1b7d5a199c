"""Forks as uWSGI does: in C, without running Python's hooks."""

import ctypes
import signal
import sys
import threading

from relay.test.support.polling import TIMEOUT_S, wait_until


def fork_without_hooks():
    """Return what ``os.fork`` would. A child that hangs is ended by an alarm."""
    # Such a fork does not reset the interpreter's lock either, so no other thread may be waiting for that.
    wait_until(_are_other_threads_idle)
    pid = ctypes.PyDLL(None).fork()
    if pid == 0:
        signal.alarm(int(TIMEOUT_S))
    return pid


def _are_other_threads_idle():
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    # A selector's timeout is that of the loop's next timer, and 0 if the loop has work.
    return all(frame.f_code.co_name == "select" and frame.f_locals["timeout"] for frame in frames.values())
