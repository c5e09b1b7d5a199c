"""Boots systemd in namespaces of its own, on a copy-on-write view of this machine's root file system.

``Machine`` runs this as a script, in new network and mount namespaces. It boots again after a reboot, and cuts the
power when its standard input closes, so that a machine cannot outlive even a test that was killed.

systemd expects to own the kernel, so three things keep it from changing anything outside:

- It starts only the units that ``PREPARE_SYSTEM`` enables.
- ``/sys`` and the kernel's settings are read-only, ``/dev`` has no hardware, and it lacks ``HARDWARE_CAPABILITIES``.
- Its control groups are in a new, named hierarchy without controllers. ``/sys/fs/cgroup`` is read-only, so that it has
  nowhere to mount the real ones.

This protects against accidents. It would not confine a hostile program.
"""

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

HARDWARE_CAPABILITIES = (
    "audit_control audit_read block_suspend bpf mac_admin mac_override mknod perfmon sys_module sys_pacct sys_rawio "
    "sys_time sys_tty_config syslog wake_alarm"
)
DROP_CAPABILITIES = ("setpriv", "--bounding-set", ",".join(f"-{name}" for name in HARDWARE_CAPABILITIES.split()))
RELEASE_TIMEOUT_S = 30

CREATE_DISK = """
mount -t tmpfs -o mode=755 tmpfs "$FOLDER"
cd "$FOLDER"
mkdir changes work root cgroup
mount -t overlay -o lowerdir=/,upperdir=changes,workdir=work overlay root
for directory in root home tmp var/tmp var/log opt; do
    mount -t tmpfs -o mode="$(stat -c %a "/$directory")" tmpfs "root/$directory"
done
mount -t tmpfs -o mode=755 tmpfs root/dev
for device in null zero full random urandom tty; do
    cp -a "/dev/$device" root/dev
done
mkdir root/dev/pts root/dev/shm
ln -s pts/ptmx root/dev/ptmx
"""
PREPARE_SYSTEM = """
rm -rf /etc/systemd/system/* /lib/systemd/system/*.wants /lib/systemd/system-generators /etc/tmpfiles.d /etc/fstab
find /usr/lib/tmpfiles.d -type f ! -name var.conf ! -name legacy.conf ! -name sudo.conf -delete
mkdir /etc/systemd/system/multi-user.target.wants
for service in systemd-journald systemd-journal-flush systemd-tmpfiles-setup dbus ssh; do
    ln -s "/lib/systemd/system/$service.service" /etc/systemd/system/multi-user.target.wants
done
for unit in systemd-journald-audit.socket systemd-logind.service; do
    ln -s /dev/null "/etc/systemd/system/$unit"
done
printf '[Journal]\\nReadKMsg=no\\nAudit=\\nStorage=persistent\\n' > /etc/systemd/journald.conf
sed -i '/pam_systemd\\|pam_loginuid\\|pam_motd/d' /etc/pam.d/*

rm -f /etc/machine-id /var/lib/dbus/machine-id /etc/hostname /etc/hosts /etc/resolv.conf /etc/ssh/ssh_host_*
systemd-id128 new > /etc/machine-id
echo "$NAME" > /etc/hostname
printf '127.0.0.1 localhost\\n::1 localhost\\n127.0.1.1 %s\\n' "$NAME" > /etc/hosts
: > /etc/environment
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
mkdir /var/log/nginx
"""
BOOT = """
cd "$FOLDER/root"
mount -t proc proc proc
for path in proc/sys proc/sysrq-trigger proc/irq proc/bus; do
    [ ! -e $path ] || mount --bind -o ro $path $path
done
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
mkdir sys/fs/cgroup/systemd
mount -o remount,ro sys/fs/cgroup
echo $$ > ../cgroup/machine/cgroup.procs
mount --bind ../cgroup/machine sys/fs/cgroup/systemd
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
mount -t tmpfs tmpfs dev/shm
mount -t tmpfs -o mode=755 tmpfs run
pivot_root . mnt
umount --lazy /mnt
exec env -i container=relay-test unshare --cgroup "$@" /lib/systemd/systemd --unit=multi-user.target \\
    --log-target=journal systemd.unified_cgroup_hierarchy=0 systemd.legacy_systemd_cgroup_controller=1
"""


def children_of(pid):
    """Return the IDs of a process's children. There are none once it has ended."""
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except FileNotFoundError, ProcessLookupError:
        return []


def _run(*command):
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True)


@contextlib.contextmanager
def _control_groups(folder):
    """Provide an empty control group, ``machine``, in a hierarchy that exists only during a ``with`` block."""
    name = f"name=relay-machine-{os.getpid()}"
    mount = ("mount", "-t", "cgroup", "-o", f"none,{name}", "cgroup", folder)
    _run(*mount)
    try:
        (folder / "machine").mkdir()
        yield
    finally:
        _run("find", folder, "-mindepth", "1", "-type", "d", "-delete")
        # The kernel frees deleted groups later, and keeps a hierarchy for good if it is unmounted before that.
        deadline = time.monotonic() + RELEASE_TIMEOUT_S
        while time.monotonic() < deadline:
            _run("umount", folder)
            time.sleep(0.1)
            if f":{name}:" not in Path("/proc/self/cgroup").read_text():
                break
            _run(*mount)


def _boot():
    """Run the system until it shuts down or the standard input closes. Return whether it asked for a reboot."""
    namespaces = ("--pid", "--mount", "--uts", "--ipc")
    command = ["unshare", *namespaces, "--kill-child", "sh", "-ec", BOOT, "boot", *DROP_CAPABILITIES]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as system:
        while system.poll() is None:
            is_input_closed, _, _ = select.select([sys.stdin], [], [], 0.05)
            if is_input_closed:
                # Unlike unshare, init ends only after every other process of the machine.
                for init in children_of(system.pid):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(init, signal.SIGKILL)
                time.sleep(0.05)
    # In a PID namespace, reboot(2) only ends init, with this signal.
    return system.returncode == -signal.SIGHUP


def main(folder, name, *shares):
    """Run a machine. Each of ``shares`` is ``OUTSIDE:INSIDE``, a directory that the machine can read."""
    os.environ.update(FOLDER=folder, NAME=name)
    root = Path(folder, "root")
    _run("sh", "-ec", CREATE_DISK)
    _run("chroot", root, "sh", "-ec", PREPARE_SYSTEM)
    for share in shares:
        outside, _, inside = share.rpartition(":")
        _run("mount", "--mkdir", "--bind", "-o", "ro", outside, f"{root}{inside}")

    should_boot = True
    while should_boot:
        with _control_groups(Path(folder, "cgroup")):
            should_boot = _boot()
    # Otherwise the kernel would go on answering for a machine that is off.
    _run("ip", "link", "set", "eth0", "down")


if __name__ == "__main__":
    main(*sys.argv[1:])
