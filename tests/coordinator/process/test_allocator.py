"""Tests that large memory blocks that a node frees are returned to the operating system."""

import platform
import subprocess
import sys

import pytest

from holdfast_coordinator.process import allocator

REBUILD_A_TABLE = """
import mmap, runpy, sys

def resident_mib():
    return int(open("/proc/self/statm").read().split()[1]) * mmap.PAGESIZE >> 20

if sys.argv[1:]:
    assert runpy.run_path(sys.argv[1])["tune_allocator"]()
size = 20 << 20
table = b"1" * size
del table
before = resident_mib()
table = b"2" * (size - 4096)
entries = [b"3" * (size >> 10) for _ in range(100)]
del table
print(resident_mib() - before)
"""


def measure_kept_mib(*arguments):
    command = [sys.executable, "-I", "-c", REBUILD_A_TABLE, *arguments]
    done = subprocess.run(command, capture_output=True, check=True, timeout=60)  # noqa: S603
    return int(done.stdout)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the settings are those of glibc")
def test_freed_table_is_returned_although_log_entries_were_allocated_after_it():
    assert measure_kept_mib(allocator.__file__) < 10 < measure_kept_mib()


def test_another_c_library_is_left_alone(monkeypatch):
    monkeypatch.setattr(platform, "libc_ver", lambda: ("", ""))
    assert not allocator.tune_allocator()
