"""Tests that memory limits are found in the cgroup v1 and v2 layouts of hosts and containers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.raft.snapshot.memory_limits import find_memory_limits

if TYPE_CHECKING:
    from pathlib import Path

MIB = 1 << 20
V1, V2 = "cgroup cgroup rw,memory", "cgroup2 cgroup2 rw,nsdelegate"
V1_UNLIMITED = 9223372036854771712
STATISTICS = {
    V1: f"cache {900 * MIB}\nrss {MIB}\ntotal_rss {290 * MIB}\ntotal_shmem {10 * MIB}\n",
    V2: f"anon {280 * MIB}\nfile {900 * MIB}\nshmem {10 * MIB}\nsock {10 * MIB}\n",
}
"""300 MiB that cannot be reclaimed, and a page cache."""


@pytest.mark.parametrize(
    ("kind", "membership", "root", "limits", "headrooms_mib"),
    [
        pytest.param(V2, "0::/", "/", {".": 2048 * MIB}, [1620], id="v2 container"),
        pytest.param(V2, "0::/", "/", {".": "max"}, [], id="v2 without a limit"),
        pytest.param(
            V2,
            "0::/system.slice/holdfast@n1.service",
            "/",
            {"system.slice": 8192 * MIB, "system.slice/holdfast@n1.service": 320 * MIB},
            [-12, 7636],
            id="v2 unit in a limited slice",
        ),
        pytest.param(
            V1,
            "5:cpu:/other\n4:memory:/kubepods/a:b\n0::/",
            "/kubepods/a:b",
            {".": 2048 * MIB},
            [1620],
            id="v1 container without a cgroup namespace",
        ),
        pytest.param(
            V1,
            "4:memory:/pod/node",
            "/",
            {".": V1_UNLIMITED, "pod": 1024 * MIB, "pod/node": V1_UNLIMITED},
            [660],
            id="v1 with a limited parent",
        ),
        pytest.param(V1, "4:memory:/a", "/b", {".": 1024 * MIB}, [], id="another group's mount"),
    ],
)
def test_free_memory_is_computed_from_each_cgroup_memory_limit(
    tmp_path: Path,
    kind: str,
    membership: str,
    root: str,
    limits: dict[str, int | str],
    headrooms_mib: list[int],
) -> None:
    mount = tmp_path / "control groups"
    for group, limit in limits.items():
        (mount / group).mkdir(parents=True, exist_ok=True)
        name = "memory.max" if kind == V2 else "memory.limit_in_bytes"
        (mount / group / name).write_text(f"{limit}\n")
        (mount / group / "memory.stat").write_text(STATISTICS[kind])
    escaped = str(mount).replace(" ", r"\040")
    (tmp_path / "cgroup").write_text(membership + "\n")
    (tmp_path / "mountinfo").write_text(
        "27 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        f"37 36 0:33 / {escaped} rw - cgroup cgroup rw,cpu\n"
        f"40 36 0:36 {root} {escaped} rw,relatime shared:9 - {kind}\n"
    )
    found = find_memory_limits(tmp_path)
    assert [limit.measure_headroom() // MIB for limit in found] == headrooms_mib


def test_no_memory_limit_is_found_on_a_system_without_cgroups(tmp_path: Path) -> None:
    assert find_memory_limits(tmp_path) == []
