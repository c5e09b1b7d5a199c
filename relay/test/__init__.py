"""Tests, run by trial."""

import signal
import sys

from relay.test import hypothesis_profile
from relay.test.skipping import SkippingFinder

sys.meta_path.insert(0, SkippingFinder())
hypothesis_profile.install()

# A shell's background job ignores SIGINT. Child processes would inherit that, and some tests stop them with SIGINT.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
