"""Tests that run one program for each row of the table "Program shapes" in docs/reference/client.md.

`make newest` runs them on the newest Python.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "client.md"
SECONDS_MAX = 40
"""For one program. It needs less than a second, and a busy machine several times that."""

PROGRAMS = {
    "Threads that continue after": """
def work():
    threading.main_thread().join()
    by_name = url.replace("127.0.0.1", "localhost")
    told = threading.Event()
    hf = holdfast.connect_sync(by_name, on_lost=lambda grant: told.set())
    try:
        with hf.lock("left to expire", max_hold=0.1):
            assert told.wait(10)
    except holdfast.LockLost:
        pass
    async def alike():
        async with holdfast.connect(by_name) as client, client.lock("j"):
            pass
    asyncio.run(alike())
    hf.close()
    print("done")

threading.Thread(target=work).start()
""",
    "A pool of threads": """
from concurrent.futures import ThreadPoolExecutor
hf = holdfast.connect_sync(url)
with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
    assert one.submit(hf.acquire_lock, "k").result()
    assert other.submit(hf.release_lock, "k").result()
    lock = hf.lock("k")
    one.submit(lock.__enter__).result()
    other.submit(lock.__exit__, None, None, None).result()
assert hf.acquire_lock("k")
print("done")
""",
    "A notebook": """
import subprocess
lines = [
    "import holdfast",
    f"hf = holdfast.connect({url!r})",
    "await hf.acquire_lock('k')",
    "await hf.release_lock('k')",
    "lock = hf.lock('j')",
    "(await lock.acquire()).key",
    "await lock.release()",
    "await hf.aclose()",
]
prompt = [sys.executable, "-W", "ignore", "-m", "asyncio"]
ran = subprocess.run(prompt, input="\\n".join(lines) + "\\n", capture_output=True, text=True, timeout=30)
said = ran.stdout + ran.stderr
assert said.count("True") == 2 and "'j'" in said and "Error" not in said, said
assert "holds" not in said, said
print("done")
""",
    "`asyncio.run` for each call": """
hf = holdfast.connect(url)
async def work():
    async with hf.lock("k") as grant:
        return grant.token
assert asyncio.run(work()) < asyncio.run(work())
assert asyncio.run(hf.acquire_lock("k"))
assert asyncio.run(hf.release_lock("k"))
asyncio.run(hf.aclose())
print("done")
""",
    "Several event loops": """
hf = holdfast.connect(url)
async def elsewhere():
    assert not await hf.acquire_lock("k")
    async with hf.lock("other"):
        print("done")
async def main():
    async with hf.lock("k"):
        await asyncio.to_thread(asyncio.run, elsewhere())
    await hf.aclose()
asyncio.run(main())
""",
    "`fork`": """
hf = holdfast.connect_sync(url)
def work(key):
    return hf.acquire_lock(key) and hf.release_lock(key)
if __name__ == "__main__":
    assert hf.acquire_lock("parent")
    with multiprocessing.get_context("fork").Pool(2) as pool:
        assert pool.map(work, ["parent", "child"]) == [False, True]
    assert hf.release_lock("parent")
    print("done")
""",
    "`spawn` and `forkserver`": """
def work(hf, key):
    with hf:
        return hf.acquire_lock(key) and hf.release_lock(key)
if __name__ == "__main__":
    with holdfast.connect_sync(url) as hf:
        assert hf.acquire_lock("parent")
        for method in ("spawn", "forkserver"):
            with multiprocessing.get_context(method).Pool(1) as pool:
                assert pool.starmap(work, [(hf, "parent"), (hf, "child")]) == [False, True]
    print("done")
""",
    "Dask": """
import pickle
sent = pickle.dumps(holdfast.connect_sync(url))
copies = [pickle.loads(sent) for _ in range(100)]
for number, hf in enumerate(copies):
    assert hf.acquire_lock(str(number))
assert threading.active_count() < 10
print("done")
""",
    "A signal handler": """
from concurrent.futures import ThreadPoolExecutor
hf = holdfast.connect_sync(url)
with ThreadPoolExecutor(1) as pool:
    assert pool.submit(hf.acquire_lock, "k").result()
    grant = pool.submit(hf.grant_of, "k").result()
    signal.signal(signal.SIGALRM, lambda *_: print("given back:", hf.release_lock(grant)))
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    assert hf.acquire_lock("k", wait=30)  # the handler comes while the main thread is in here
print("done")
""",
    "The interpreter ends": """
hf = holdfast.connect_sync(url, ttl=60.0, on_lost=lambda grant: print("told", flush=True))
assert hf.acquire_lock("k")
print("done", flush=True)
""",
}
BEGIN = """
import asyncio, multiprocessing, signal, sys, threading
import holdfast
url = sys.argv[1]
"""
"""It must not import `ThreadPoolExecutor`, which would hide that the client imports it after the main thread has ended."""


def lines() -> Iterator[str]:
    """Yield the first cell of each row of the table "Program shapes"."""
    table = PAGE.read_text().partition("## Program shapes")[2].partition("\n#")[0]
    yield from re.findall(r"^\| (?!program |---)(.+?) \|", table, re.MULTILINE)


def test_every_usage_pattern_listed_in_the_docs_has_a_test_program() -> None:
    assert [program_of(line) for line in lines()] == list(PROGRAMS)


def program_of(line: str) -> str | None:
    return next((begin for begin in PROGRAMS if line.startswith(begin)), None)


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("shape", PROGRAMS)
def test_each_documented_usage_pattern_runs_and_leaves_no_lock_held(
    shape: str, threaded_cluster: Any, tmp_path: Path
) -> None:
    program = tmp_path / "program.py"
    program.write_text(BEGIN + PROGRAMS[shape])
    ran = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-W", "ignore::DeprecationWarning", program, threaded_cluster.urls[0]],
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert "Traceback" not in ran.stderr, ran.stderr
    assert (ran.returncode, "done" in ran.stdout) == (0, True), ran.stderr
    assert set(threaded_cluster.holds) <= {"left to expire"}
