"""A program that removes a test's node and its files once the test process has gone.

    python watchdog.py TEST_PID DIRECTORY

It leads the process group that the node and its workers run in. It polls its parent's ID because the alternatives fail
in ordinary test suites: a forked child would keep a pipe open, and Linux sends the parent-death signal as soon as the
*thread* that started the node ends.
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
