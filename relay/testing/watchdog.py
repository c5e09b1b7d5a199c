"""A program that removes a test's node and its files once the test process has gone.

    python watchdog.py TEST_PID DIRECTORY

The watchdog is the leader of the process group in which the node and its workers run, so it can kill them all.

It detects the end of the test process by polling its parent's process ID. The usual alternatives fail in ordinary test
suites. Waiting for a pipe to close fails if the test process has forked a child, which keeps the pipe open. Linux's
parent-death signal is sent too early, as soon as the *thread* that started the node ends.
"""

import os
import shutil
import signal
import sys
import time

POLL_S = 0.1

if __name__ == "__main__":
    while os.getppid() == int(sys.argv[1]):
        time.sleep(POLL_S)
    shutil.rmtree(sys.argv[2], ignore_errors=True)
    os.killpg(os.getpid(), signal.SIGKILL)
