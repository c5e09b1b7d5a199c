"""Checks that what Windows lacks is used only by the platform layer, and by features that refuse to run there."""

import ast
import functools
import re

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.source_tree import modules, nodes, within

PLATFORM_LAYER = ("relay.util.platforms", "relay.util.process_limits", "relay.util.socket_watcher")
POSIX_FEATURES = (
    *("relay.bench", "relay.util.ports"),
    "relay.cli._demo",
    "relay.cli.reloader",
    *("relay.nat.proxy.child_process", "relay.nat.proxy.drivers"),
    *("relay.node.workers", "relay.util.cpu_limit"),
    "relay.protocols.systemd",
    *("relay.protocols.unix_packet", "relay.client.transports.unix_packet", "relay.util.unix_packet_dialer"),
    "relay.reactor",
    "relay.store.sqlite.replica",
    *("relay.testing", "relay.util.fork_client", "relay.util.fork_server"),
)
"""The packages and modules whose feature is refused on Windows, by a command or by a check of the configuration."""
EXCEPTIONS = {
    "relay.bridges.logs.syslog": ({"socket.AF_UNIX"}, "a unix: address is refused"),
    "relay.celery.transport": ({"add_reader"}, "a method of kombu's event loop, which Celery does not use on Windows"),
    "relay.cli.bench": ({"os.getloadavg"}, "the command is refused"),
    "relay.cli.event_loop": ({"uvloop"}, "it falls back on asyncio's loop"),
    "relay.cli.raft_locks_run": ({"os.killpg"}, "it tests IS_POSIX"),
    "relay.node.checks.preflight": ({"socket.SO_REUSEPORT"}, "reuse_port is refused"),
    "relay.node.process.early_signals": ({"signal.pthread_sigmask"}, "Windows has no signals to defer"),
    "relay.node.process.forks": ({"signal.pthread_sigmask"}, "Windows cannot fork"),
    "relay.node.process.main": ({"os.geteuid"}, "twistd has no --uid on Windows"),
    "relay.node.process.privileges": ({"os.chown", "os.getuid"}, "twistd has no --uid on Windows"),
    "relay.node.process.reactor": ({"uvloop"}, "Windows has a reactor of its own"),
    "relay.node.process.reload_answer": ({"signal.SIGHUP", "socket.AF_UNIX"}, "only systemd sets RUNTIME_DIRECTORY"),
    "relay.node.process.systemd_notify": ({"socket.AF_UNIX"}, "only systemd sets NOTIFY_SOCKET"),
    "relay.protocols.datagram.sockets": ({"socket.SO_REUSEPORT", "sendmsg"}, "they need options that are not set"),
    "relay.protocols.listener": ({"socket.AF_UNIX", "socket.SO_REUSEPORT"}, "unix: and reuse_port are refused"),
}
"""The other modules that mention such names, and why Windows does not stumble over them."""

POSIX_MODULES = re.compile(r"fcntl|grp|pty|pwd|resource|syslog|termios|tty|uvloop|twisted\.internet\.(unix|process)")
POSIX_ATTRIBUTES = re.compile(
    r"""
      os\.( O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK) | p(read|write)v? | (read|write)v | fdatasync | f?chown | fchmod
          | [gs]ete?[ug]id | getloadavg | killpg | setsid | fork | sysconf | f?statvfs | sched_\w+ | posix_\w+ | uname
          | mkfifo | pipe2 | sendfile | WNOHANG | set_blocking
          | rename )  # On Windows, os.rename does not replace a file, but os.replace does.
    | signal\.( SIG(HUP|USR1|USR2|KILL|CHLD|QUIT|PIPE|ALRM|PROF) | alarm | setitimer | siginterrupt | pthread_\w+ )
    | socket\.( AF_UNIX | SOCK_(NONBLOCK|CLOEXEC) | SO_REUSEPORT | TCP_(CORK|NOTSENT_LOWAT) | MSG_DONTWAIT | CMSG_\w+ )
    | select\.( e?poll | kqueue )
    """,
    re.VERBOSE,
)
POSIX_METHODS = ("add_reader", "add_writer", "is_mount", "recvmsg", "recvmsg_into", "sendmsg", "spawnProcess")


def posix_names(tree):
    """Return the modules, functions and constants in ``tree`` that Windows lacks."""
    found = set()
    for node in nodes(tree):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names if POSIX_MODULES.fullmatch(alias.name))
        elif isinstance(node, ast.ImportFrom):
            names = [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
            found.update(name for name in names if POSIX_MODULES.fullmatch(name) or POSIX_ATTRIBUTES.fullmatch(name))
        elif isinstance(node, ast.Attribute):
            if node.attr in POSIX_METHODS:
                found.add(node.attr)
            elif isinstance(node.value, ast.Name) and POSIX_ATTRIBUTES.fullmatch(f"{node.value.id}.{node.attr}"):
                found.add(f"{node.value.id}.{node.attr}")
    return found


def depends_on_system_defaults(call):
    """Return whether ``call`` opens a file with the system's encoding, or lets Windows translate its line endings."""
    if not isinstance(call.func, ast.Name | ast.Attribute):
        return False
    name = call.func.id if isinstance(call.func, ast.Name) else call.func.attr
    if name not in ("open", "fdopen", "read_text", "write_text"):
        return False

    source = ast.unparse(call)
    if source.startswith("os.open("):
        return not re.search(r"O_BINARY|os\.devnull|, flags,", source)  # An opener gets O_BINARY in its flags.
    if "encoding=" in source:
        return False
    if name in ("read_text", "write_text"):
        is_packet_reader = source in ("body.read_text()", "self.read_text()")
        return len(call.args) == (name == "write_text") and not is_packet_reader
    if isinstance(call.func, ast.Name) or name == "fdopen":
        return not re.search(r"'[rwax]\+?b\+?'", source)
    return bool(re.search(r"\.open\('[rwax]\+?'", source))


@functools.cache
def portable_modules():
    exempt = (*PLATFORM_LAYER, *POSIX_FEATURES)
    return [module for module in modules().values() if not any(within(module.name, each) for each in exempt)]


class PortabilityTests(SynchronousTestCase):
    def test_posix_names_stay_in_the_platform_layer(self):
        found = {module.name: names for module in portable_modules() if (names := posix_names(module.tree))}
        self.assertEqual(found, {name: names for name, (names, _) in EXCEPTIONS.items()})

    def test_procfs_is_read_only_where_macos_has_a_fallback(self):
        """This includes the features that Windows refuses, because macOS has them."""
        found = {name for name, module in modules().items() if '"/proc/' in module.path.read_text("utf-8")}
        expected = {"relay.node.checks.listeners", "relay.util.fork_client", "relay.util.fork_server"}
        self.assertEqual(found - set(PLATFORM_LAYER), expected)

    def test_files_are_opened_as_binary_or_with_an_encoding(self):
        found = [
            f"{module.name}: {ast.unparse(node)}"
            for module in portable_modules()
            for node in nodes(module.tree)
            if isinstance(node, ast.Call) and depends_on_system_defaults(node)
        ]
        self.assertEqual(found, [])
