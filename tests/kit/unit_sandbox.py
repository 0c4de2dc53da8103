"""Executes a command under those restrictions of a node's systemd unit that could break a fork, without a running systemd.

    python -P unit_sandbox.py STATE_DIRECTORY COMMAND...

It needs root, libseccomp and `systemd-analyze`. The list of system calls comes from the unit file. The command runs as `nobody`,
and can read the parent of its state directory. Its mounts are in a namespace that ends with it.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import struct
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
UNIT: Final = ROOT / "coordinator/holdfast_coordinator/bundles/files/holdfast@.service"
NOBODY: Final = 65534
HIDDEN: Final = {"/tmp": "rw", "/var/tmp": "rw", "/home": "mode=755", "/root": "mode=755"}  # noqa: S108 - PrivateTmp
"""The directories that an empty file system covers, with its mount options."""

# From the headers of Linux and libseccomp.
CLONE_NEWNS, CLONE_NEW_OTHERS = 1 << 17, [1 << bit for bit in range(25, 31)]
MS_BIND, MS_REC, MS_PRIVATE = 1 << 12, 1 << 14, 1 << 18
SYS_MOUNT_SETATTR, AT_RECURSIVE, PR_CAPBSET_DROP = 442, 0x8000, 24
ALLOW, FAIL, MASKED_EQUAL = 0x7FFF0000, 0x50000, 7

libc = ctypes.CDLL(None, use_errno=True)


def check(result: int) -> None:
    if result != 0:
        raise OSError(f"the call returned {result}: {os.strerror(ctypes.get_errno())}")


def read_setting(name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", UNIT.read_text(), re.MULTILINE)


def list_allowed_calls() -> set[str]:
    command = ["systemd-analyze", "syscall-filter"]
    listing = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL)  # noqa: S603 - a constant
    blocks = [re.sub("#.*", "", block).split() for block in listing.split("\n\n")]
    groups = {block[0]: block[1:] for block in blocks if block}

    def expand(names: list[str]) -> set[str]:
        return set().union(*(expand(groups[n]) if n.startswith("@") else {n} for n in names))

    allowed = expand(["@default"])
    for line in read_setting("SystemCallFilter"):
        calls = expand(line.removeprefix("~").split())
        allowed = allowed - calls if line.startswith("~") else allowed | calls
    return allowed


def restrict_files(state: Path) -> None:
    """Imitate ProtectSystem, ProtectHome, PrivateTmp, ProtectProc and StateDirectory."""

    def mount(source: str, target: object, flags: int = 0, options: str = "") -> None:
        name = source.encode()  # also the type, which a bind mount ignores
        check(libc.mount(name, str(target).encode(), name, flags, options.encode()))

    def set_read_only(path: Path, value: bool) -> None:
        change = struct.pack("4Q", value, not value, 0, 0)
        check(libc.syscall(SYS_MOUNT_SETATTR, 0, bytes(path), AT_RECURSIVE, change, len(change)))

    os.umask(0o022)
    state.mkdir(0o700, exist_ok=True)
    os.chown(state, NOBODY, NOBODY)
    state.parent.chmod(0o755)
    check(libc.unshare(CLONE_NEWNS))
    mount("none", "/", MS_REC | MS_PRIVATE)
    set_read_only(Path("/"), True)
    needed = sorted({ROOT, Path(sys.prefix), Path(sys.base_prefix), state.parent, state})
    descriptors = {path: os.open(path, os.O_PATH) for path in needed}
    for directory, options in HIDDEN.items():
        mount("tmpfs", directory, options=options)
    for path, descriptor in descriptors.items():
        path.mkdir(parents=True, exist_ok=True)
        mount(f"/proc/self/fd/{descriptor}", path, MS_BIND)
    set_read_only(state, False)
    mount("proc", "/proc", options=f"hidepid={read_setting('ProtectProc')[0]}")
    os.chdir("/")
    os.umask(int(read_setting("UMask")[0], 8))


def drop_privileges() -> None:
    for capability in range(1 + int(Path("/proc/sys/kernel/cap_last_cap").read_text())):
        check(libc.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0))
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)


def load_filter(default: int, rules: list[tuple[str, int, int, int]]) -> None:
    """Load a filter for the native architecture, which also sets NoNewPrivileges.

    A rule is a system call, an action, the position of an argument, and the bits that must be set in that argument.
    """
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(default))
    for call, action, position, bits in rules:
        if (number := seccomp.seccomp_syscall_resolve_name(call.encode())) >= 0:
            condition = struct.pack("IIQQ", position, MASKED_EQUAL, bits, bits)
            check(seccomp.seccomp_rule_add_array(context, action, number, bool(bits), condition))
    check(seccomp.seccomp_load(context))


def main() -> None:
    allowed, refuse = list_allowed_calls(), FAIL | errno.EPERM
    restrict_files(Path(sys.argv[1]))
    drop_privileges()
    memory_deny_write_execute = [
        ("mmap", refuse, 2, mmap.PROT_WRITE | mmap.PROT_EXEC),
        ("mprotect", refuse, 2, mmap.PROT_EXEC),
        ("pkey_mprotect", refuse, 2, mmap.PROT_EXEC),
    ]
    restrict_namespaces = [("clone3", FAIL | errno.ENOSYS, 0, 0), ("setns", refuse, 0, 0)]
    for flag in (CLONE_NEWNS, *CLONE_NEW_OTHERS):
        restrict_namespaces += [("clone", refuse, 0, flag), ("unshare", refuse, 0, flag)]
    load_filter(ALLOW, memory_deny_write_execute + restrict_namespaces)
    error = getattr(errno, read_setting("SystemCallErrorNumber")[0])
    load_filter(FAIL | error, [(call, ALLOW, 0, 0) for call in allowed])
    os.execv(sys.argv[2], sys.argv[2:])  # noqa: S606 - the test's command


if __name__ == "__main__":
    main()
