"""The source files that mutation testing and the branch report cover, and the severity of a bug in each.

Severity 0 can lose or duplicate a grant, 1 can prevent a grant, and 2 affects only reporting or input validation.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
"""The root of the source tree. Mutation testing needs a checkout."""
CLIENT: Final = "client/holdfast"
TABLE: Final = f"{CLIENT}/table"
NODE: Final = "coordinator/holdfast_coordinator/node"
RAFT: Final = "coordinator/holdfast_coordinator/raft"
AREAS: Final = {
    "table": (f"{TABLE}/**/*.py",),
    "raft": (f"{RAFT}/**/*.py",),
    "node": (f"{NODE}/**/*.py",),
    "sessions": (f"{CLIENT}/locks/sessions/**/*.py",),
    "admission": (
        *(
            f"{CLIENT}/stores/connection/{name}.py"
            for name in ("admission", "gate", "line", "turns", "silence")
        ),
        f"{CLIENT}/stores/connection/crowded_keys.py",
        *(
            f"{CLIENT}/locks/acquiring/{name}.py"
            for name in ("acquiring", "acquire_loop", "acquire_request", "acquire_steps", "waiter")
        ),
    ),
    "once": (
        *(
            f"{CLIENT}/once/{name}.py"
            for name in ("flow", "commits", "reconcile", "scheduler", "passes", "due_keys")
        ),
        f"{CLIENT}/once/provider_errors.py",
        f"{CLIENT}/locks/transactions/keeping.py",
        f"{CLIENT}/locks/transactions/locks.py",
    ),
    "payment": (f"{CLIENT}/payments/flow.py", f"{CLIENT}/payments/progress.py"),
}
"""The code that decides, as patterns of paths."""
EXCLUDED_FILES: Final = {
    f"{TABLE}/invariants.py": "only checks a table, in tests and in backups, and decides no outcome",
}
"""The files that are not mutated, each with the reason."""
NOT_SIMULATED_FILES: Final = frozenset(
    f"{RAFT}/{name}.py"
    for name in (
        "transport/tls",
        "storage/disk",
        "storage/writer",
        "transport/rejections",
        "storage/verification",
    )
)
"""The files that simulated runs cannot reach: operating system adapters, which only live runs use, and offline tools."""
SEVERITY: Final = {
    f"{TABLE}/queries/views.py": 2,
    f"{TABLE}/once/closed_views.py": 2,
    f"{TABLE}/rules/deadlocks.py": 1,
    f"{TABLE}/limits/quotas.py": 1,
    f"{TABLE}/rules/refusals.py": 2,
    f"{TABLE}/rules/validation.py": 2,
    f"{RAFT}/transport/tls.py": 2,
    f"{RAFT}/transport/rejections.py": 2,
    f"{RAFT}/storage/verification.py": 2,
    f"{RAFT}/engine.py": 1,
    f"{RAFT}/transport/peer_network.py": 1,
    f"{NODE}/diagnostics/loss_log.py": 2,
    f"{NODE}/diagnostics/readiness.py": 2,
    f"{NODE}/diagnostics/report.py": 2,
    f"{NODE}/diagnostics/usage.py": 2,
    f"{NODE}/diagnostics/vitals.py": 2,
}
"""The severity of a bug in each file. Unlisted files have the highest severity, 0."""


def read_sources(areas: Iterable[str] = AREAS) -> dict[str, str]:
    """Return the source text of every file of the areas, by its path relative to the repository root."""
    files = (file for area in areas for pattern in AREAS[area] for file in ROOT.glob(pattern))
    chosen = sorted({str(each.relative_to(ROOT)) for each in files} - set(EXCLUDED_FILES))
    return {path: (ROOT / path).read_text(encoding="utf-8") for path in chosen}


def find_changed_lines(revision: str) -> dict[str, set[int]]:
    """Return the numbers of the lines that the working tree has added or changed since `revision`, by path of a tracked file.

    Raises:
        ValueError: Git is missing, or does not know the revision.
    """
    # Compare all Python files, so that a file that has only moved into the targets is no change.
    diff = ["git", "diff-index", "--unified=0", "--find-renames", "--relative", "--end-of-options"]
    try:
        done = subprocess.run(  # noqa: S603 - git cannot take the revision for an option
            [*diff, revision, "--", "*.py"], cwd=ROOT, capture_output=True, timeout=60, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ValueError(f"--since needs git: {error}") from error
    if done.returncode:
        reason = done.stderr.decode(errors="replace").partition("\n")[0]
        raise ValueError(f"--since {revision!r} must name a commit or tag of this clone ({reason})")
    changed: dict[str, set[int]] = {}
    for patch in done.stdout.decode(errors="replace").split("\n+++ ")[1:]:
        lines = changed[patch.partition("\n")[0].removeprefix("b/")] = set()
        for first, count in re.findall(r"^@@ \S+ \+(\d+),?(\d*)", patch, re.MULTILINE):
            lines.update(range(int(first), int(first) + int(count or 1)))
    return changed


def hash_sources() -> str:
    """Return a hash of all product, harness and test sources, which determine whether a mutant survives."""
    digest = hashlib.blake2b(digest_size=8)
    for folder in ("client", "coordinator", "jepsen_like", "tests"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            digest.update(f"{path.relative_to(ROOT)}\0".encode() + path.read_bytes())
    return digest.hexdigest()


def module_of(path: str) -> str:
    """Return the import name of the module at a repository-relative path."""
    parts = Path(path).with_suffix("").parts[1:]
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
