"""What the core is, how dangerous a fault in each part of it is, and what of it is left out.

Danger: 0 can lose or double a grant, 1 can keep somebody from one, 2 is told to people or checks what comes in.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
"""Of the source tree: mutants are made from a clone."""
TABLE, SESSIONS, NODE, RAFT = (
    "client/holdfast/table",
    "client/holdfast/sessions",
    "coordinator/holdfast_coordinator/node",
    "coordinator/holdfast_coordinator/raft",
)
FOLDERS: Final = (TABLE, RAFT)
FILES: Final = (
    f"{NODE}/node.py",
    f"{NODE}/forwarding.py",
    f"{NODE}/orphans.py",
    f"{NODE}/lag.py",
    f"{NODE}/applied_table.py",
    f"{NODE}/batcher.py",
    f"{NODE}/submissions.py",
    f"{NODE}/compaction.py",
    f"{SESSIONS}/session.py",
    f"{SESSIONS}/handover.py",
    f"{SESSIONS}/hold.py",
    f"{SESSIONS}/lease_keeper.py",
    f"{SESSIONS}/cleanup.py",
    f"{SESSIONS}/pool.py",
    f"{SESSIONS}/holds.py",
    f"{SESSIONS}/lease.py",
)
LEFT_OUT: Final = {
    f"{TABLE}/invariants.py": "checks the table in tests, and runs in no product",
}
"""With why."""
SOCKETS_AND_FILES: Final = frozenset(
    f"{RAFT}/{name}.py"
    for name in (
        "transport/tls",
        "storage/disk",
        "transport/rejections",
        "storage/journal_reader",
        "storage/verification",
    )
)
"""What calls the operating system, or runs while no node does. The simulator has others in its place; `live` runs it."""
DANGER: Final = {
    f"{TABLE}/views.py": 2,
    f"{TABLE}/closed_views.py": 2,
    f"{TABLE}/deadlocks.py": 1,
    f"{TABLE}/quotas.py": 1,
    f"{TABLE}/refusals.py": 2,
    f"{TABLE}/validation.py": 2,
    f"{RAFT}/transport/tls.py": 2,
    f"{RAFT}/transport/rejections.py": 2,
    f"{RAFT}/storage/journal_reader.py": 2,
    f"{RAFT}/storage/verification.py": 2,
    f"{RAFT}/engine.py": 1,
    f"{RAFT}/transport/peer_network.py": 1,
}
"""All others: 0."""


def sources() -> dict[str, str]:
    """Path from the root -> text, of every file of the core."""
    paths = {
        str(each.relative_to(ROOT)) for folder in FOLDERS for each in (ROOT / folder).rglob("*.py")
    }
    chosen = sorted((paths | set(FILES)) - set(LEFT_OUT))
    return {path: (ROOT / path).read_text(encoding="utf-8") for path in chosen}


def state() -> str:
    """Of all that can make a difference to a mutant."""
    digest = hashlib.blake2b(digest_size=8)
    for folder in ("client", "coordinator", "jepsen_like", "tests"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            digest.update(f"{path.relative_to(ROOT)}\0".encode() + path.read_bytes())
    return digest.hexdigest()


def module_of(path: str) -> str:
    """The name under which it is imported."""
    parts = Path(path).with_suffix("").parts[1:]
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
