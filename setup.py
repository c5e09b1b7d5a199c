"""Declares what ``pyproject.toml`` cannot: the plugin in Twisted's namespace, and the optional C extensions."""

import sys
from glob import glob

from setuptools import Extension, find_packages, setup


def compiled(name: str, folder: str) -> Extension:
    """Build the C files in ``folder`` as one module. It is optional: without a compiler, relay uses Python instead."""
    headers = sorted({*glob(f"{folder}/*.h"), "relay/wire/frames.h"})
    # Export only the module's entry point, so that calls between its files are direct.
    flags = ["-fvisibility=hidden"]
    return Extension(name, sorted(glob(f"{folder}/*.c")), depends=headers, extra_compile_args=flags, optional=True)


EXTENSIONS = [
    compiled("relay.wire._plain", "relay/wire"),
    compiled("relay.core.fastpath._lane", "relay/core/fastpath"),
    compiled("relay.reactor._sending", "relay/reactor"),
    compiled("relay.wire.states._states", "relay/wire/states"),
]

setup(
    # With package_dir set, an editable install adds this directory to sys.path instead of using an import hook.
    # ``twisted.plugin`` needs that to find ``twisted/plugins/relay_plugin.py`` in a checkout.
    package_dir={"": "."},
    # The extensions are written for GCC or Clang, and for POSIX sockets.
    ext_modules=[] if sys.platform == "win32" else EXTENSIONS,
    packages=[*find_packages(include=["relay", "relay.*"]), "twisted.plugins"],
)
