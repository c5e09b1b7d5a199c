"""Keeps a compiled copy of the checkout in ``build/compiled``. ``bin/compile`` runs this module.

The checkout itself is never compiled, because a library would hide later changes to its source. The copy has a
``.venv`` of its own, which links to the packages of this one, but imports relay from the copy. So every process that
its Python starts is compiled too, whatever its environment variables are.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import time
import venv
from fnmatch import fnmatch
from pathlib import Path

from relay.test.support.paths import CHECKOUT, ROOT

COPY = CHECKOUT / "build" / "compiled"
PYTHON = COPY / ".venv" / "bin" / "python"
SHARED = (".git", "bench/.build")
"""The copy links to these."""
PATH_FILE = "compiled_copy.pth"
NOT_COPIED = (
    *(".git", ".venv", ".build", "build", "dist", "node_modules", "relay-data", "_trial_temp*"),
    *("__pycache__", ".*_cache", ".hypothesis", "dropin.cache", "*.egg-info", "*.so"),
)
VERIFY = """
import importlib, sys
from relay.compiled import MODULES
for name in MODULES:
    file = importlib.import_module(name).__file__
    if not (file.startswith(sys.argv[1]) and file.endswith(".so")):
        sys.exit(f"{name} was imported from {file}, and not from its library")
"""


def update():
    """Bring the copy up to date, and return whether that succeeded. Otherwise, the reason has been printed."""
    stamps = COPY / "build"
    stamps.mkdir(parents=True, exist_ok=True)
    with (stamps / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        copy_changes(CHECKOUT, COPY)
        _link_shared()
        return _run_if_changed(stamps / "environment", _describe_environment(), _create_environment) and (
            _run_if_changed(stamps / "libraries", _describe_sources(), _compile)
        )


def copy_changes(source, target):
    """Make the directory ``target`` equal to ``source``, apart from the names in ``NOT_COPIED``."""
    target.mkdir(exist_ok=True)
    names = _copied_names(source)
    for name in _copied_names(target):
        if name not in names or (source / name).is_dir() != (target / name).is_dir():
            _delete(target / name)
    for name in names:
        original, copy = source / name, target / name
        if original.is_dir():
            copy_changes(original, copy)
        elif original.is_file() and not (copy.exists() and _signature(original) == _signature(copy)):
            _delete(copy)  # A process may be reading the old file.
            shutil.copy2(original, copy)


def _copied_names(directory):
    return {name for name in os.listdir(directory) if not any(fnmatch(name, pattern) for pattern in NOT_COPIED)}


def _signature(path):
    status = path.stat()
    return status.st_mtime_ns, status.st_size, status.st_mode


def _delete(path):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _link_shared():
    if (CHECKOUT / "bench").is_dir():
        (CHECKOUT / "bench" / ".build").mkdir(exist_ok=True)
    for name in SHARED:
        if (CHECKOUT / name).exists() and not (COPY / name).exists():
            _delete(COPY / name)  # It is a broken link if the checkout has moved.
            (COPY / name).symlink_to(CHECKOUT / name)


def _run_if_changed(stamp, description, action):
    """Call ``action`` unless it has last succeeded with the same ``description``. Return False if it fails."""
    if stamp.exists() and stamp.read_text() == description:
        return True
    stamp.unlink(missing_ok=True)
    if not action():
        return False
    stamp.write_text(description)
    return True


def _list_packages():
    """Return the entries of this environment's ``site-packages``, without those that say where relay is."""
    excluded = ("__editable__.relay_messaging", PATH_FILE, "__pycache__")
    return sorted(path for path in Path(sysconfig.get_path("purelib")).iterdir() if not path.name.startswith(excluded))


def _describe_environment():
    return "\n".join([sys.version, str(COPY), *map(str, _list_packages())])


def _create_environment():
    environment = COPY / ".venv"
    venv.create(environment, clear=True, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": environment}))
    for path in _list_packages():
        (packages / path.name).symlink_to(path)
    (packages / PATH_FILE).write_text(f"{COPY}\n")

    for path in Path(sysconfig.get_path("scripts")).iterdir():
        script = PYTHON.with_name(path.name)
        if script.exists() or not path.is_file():
            continue
        with path.open("rb") as file:
            is_script = file.read(2) == b"#!"
        if is_script:
            script.write_text(path.read_text().replace(sys.prefix, str(environment)))
            script.chmod(0o755)
        else:
            script.symlink_to(path)
    return True


def _describe_sources():
    """Return a digest of everything that the libraries can depend on. That includes the types in other modules."""
    modules = [path for path in (COPY / "relay").rglob("*.py*") if path.suffix in (".py", ".pyi")]
    paths = [path for path in modules if not path.is_relative_to(COPY / "relay" / "test")]
    paths += [COPY / "pyproject.toml", *(COPY / "build_support").glob("*.py")]
    settings = [_describe_environment(), *map(os.environ.get, ("CC", "CFLAGS", "LDFLAGS"))]
    digest = hashlib.sha256(repr(settings).encode())
    for path in sorted(paths):
        digest.update(bytes(path) + path.read_bytes())
    return digest.hexdigest()


def _compile():
    # If the build fails, no library may remain to hide a module's new source.
    for library in (COPY / "relay").rglob("*.so"):
        library.unlink()
    print(f"compiling a copy of the checkout in {COPY}", file=sys.stderr, flush=True)
    started = time.monotonic()
    for arguments in (["build_support/relay_mypyc.py"], ["-I", "-c", VERIFY, COPY]):
        if subprocess.run([PYTHON, *arguments], cwd=COPY, stdout=sys.stderr, check=False).returncode != 0:
            return False
    print(f"compiled in {time.monotonic() - started:.0f} s", file=sys.stderr)
    return True


def main(arguments):
    """Update the copy, and then run its Python with ``arguments``, if there are any."""
    if ROOT == COPY:
        sys.exit(f"bin/compile: this is the compiled copy; run {CHECKOUT}/bin/compile instead")
    if not update():
        sys.exit(1)
    if not arguments:
        return
    script = Path(arguments[0]).resolve()
    if arguments[0].startswith("-"):
        os.chdir(COPY)  # With -m and -c, Python imports from the working directory first.
    elif script.is_relative_to(CHECKOUT):
        arguments[0] = COPY / script.relative_to(CHECKOUT)
    os.execv(PYTHON, [PYTHON, *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
