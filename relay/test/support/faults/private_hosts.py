"""Gives a child process made-up host names, which the libraries that resolve names by themselves also see."""

from relay.test.support.requirements import require

_MOUNT_AND_RUN = 'mount --bind "$1" /etc/hosts && mount --bind "$2" /etc/nsswitch.conf && shift 2 && exec "$@"'


class PrivateHosts:
    """A hosts file in ``directory`` that is the only source of names in a process's own mount namespace."""

    def __init__(self, directory):
        require("mount", "unshare")
        self._hosts = directory / "hosts"
        self._nsswitch = directory / "nsswitch.conf"
        self._nsswitch.write_text("passwd: files\ngroup: files\nhosts: files\n")
        self.point({})

    def point(self, address_by_name):
        """Replace the names. Running processes see the change."""
        lines = [f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **address_by_name}.items()]
        self._hosts.write_text("".join(lines))

    def inside(self, command):
        """Return a command line that runs ``command`` with these names. It does not fork, so the PID is the same."""
        files = [str(self._hosts), str(self._nsswitch)]
        return [require("unshare"), "--mount", "sh", "-c", _MOUNT_AND_RUN, "sh", *files, *command]
