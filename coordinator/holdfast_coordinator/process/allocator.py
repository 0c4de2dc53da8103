"""Settings of glibc's allocator that limit heap fragmentation, and so a node's resident memory.

By default, once a large block has been freed, glibc puts later blocks of that size into its heap, between the log entries. The
table's largest dicts are rebuilt again and again under load, and each rebuild then leaves a hole of up to 20 MiB that the next
one may not fit into. With a fixed threshold, each large block has its own mapping, which is returned when the block is freed.
"""

from __future__ import annotations

import importlib.util
import platform
from typing import Final

MAPPED_BLOCK_BYTES_MIN: Final = 2 << 20
KEPT_HEAP_END_BYTES_MAX: Final = 8 << 20
"""The free memory that glibc may keep at the top of the heap. With the default 128 KiB, network buffers would page-fault often."""

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def tune_allocator() -> bool:
    """Set glibc's malloc thresholds for this process. Return False with another C library, or a Python built without `ctypes`."""
    if platform.libc_ver()[0] != "glibc" or importlib.util.find_spec("_ctypes") is None:
        return False
    import ctypes

    set_option = ctypes.CDLL(None).mallopt
    return bool(
        set_option(_M_MMAP_THRESHOLD, MAPPED_BLOCK_BYTES_MIN)
        and set_option(_M_TRIM_THRESHOLD, KEPT_HEAP_END_BYTES_MAX)
    )
