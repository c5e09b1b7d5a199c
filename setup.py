"""Packaging that ``pyproject.toml`` cannot say: a file inside Twisted's own name space, and optional compiled code."""

from glob import glob

from setuptools import Extension, find_packages, setup


def compiled(name: str, folder: str) -> Extension:
    """The C files of ``folder`` as a module. Optional: without a C compiler Python does its work."""
    headers = sorted({*glob(f"{folder}/*.h"), "relay/wire/frames.h"})
    # Hidden: calls from one file to another need no table, and nothing but the module's entry is offered.
    flags = ["-fvisibility=hidden"]
    return Extension(name, sorted(glob(f"{folder}/*.c")), depends=headers, extra_compile_args=flags, optional=True)


setup(
    # With the map given, an editable install adds this directory to the path instead of an import
    # hook; only so does ``twisted.plugin`` find ``twisted/plugins/relay_plugin.py`` in a checkout.
    package_dir={"": "."},
    ext_modules=[
        compiled("relay.wire._plain", "relay/wire"),
        compiled("relay.core.fastpath._lane", "relay/core/fastpath"),
        compiled("relay.reactor._sending", "relay/reactor"),
    ],
    packages=[*find_packages(include=["relay", "relay.*"]), "twisted.plugins"],
)
