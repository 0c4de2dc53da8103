"""No module outside `protocol/` reads a response by string keys, so that the type checker notices a renamed field."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CLIENT, SERVER = ROOT / "client/holdfast", ROOT / "coordinator/holdfast_coordinator"
READERS = [
    *(
        CLIENT / name
        for name in (
            "cli",
            "connection",
            "health",
            "locking",
            "results",
            "sessions",
            "watch.py",
            "election.py",
        )
    ),
    SERVER / "cli",
    SERVER / "local_cluster.py",
]
"""The places that handle responses, in which every read by a string key needs a reason."""
RESPONSE_NAMES = {"body", "raw", "response", "report", "view", "problem"}
"""The names by which a response is recognized in all other modules."""
ALLOWED = {
    "stores/redis/store.py": ("problem", "the result of a Lua script"),
    "cli/arguments.py": ("_UNIT_SECONDS", "a constant"),
    "cli/closed_keys/closed_writers.py": ("cells", "the columns of a spreadsheet"),
    "cli/closed_keys/decisions.py": ("cells", "the columns of a spreadsheet"),
    "cli/commands/records.py": ("summary", "the command's own output"),
    "cli/commands/show.py": ("raw", "a response that is printed with the fields of newer nodes"),
    "cli/records/pass_report.py": ("row", "the command's own output"),
    "cli/records/record_file.py": ("fields", "the lines of a file"),
    "connection/connect_errors.py": ("paths", "the files of a TLS context"),
    "connection/credentials.py": ("paths", "the files of a TLS context"),
    "connection/sse_feed.py": ("fields", "the framing of server-sent events"),
    "connection/stream/stream_frames.py": ("given terms", "a request"),
    "health/diagnosis.py": ("settings", "a field that is declared as a mapping"),
    "locking/decorator.py": ("keywords", "keyword arguments"),
    "cli/backup_folder.py": ("each pop", "the groups of a regular expression"),
    "cli/commands/backup.py": ("former found", "the description of a backup file"),
    "cli/commands/journal.py": ("entry operation", "the entries of a journal"),
    "cli/node_logs.py": ("event", "the lines of a log"),
}
"""For each module, the names of the mappings that may be read by string keys, and what they are."""


def find_string_reads(source: str) -> set[str]:
    """Return the last name of each expression that is read as `x["key"]` or `x.get("key")`."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Subscript(value, ast.Constant(str()), ast.Load()) | ast.Call(
                ast.Attribute(value, "get"), [ast.Constant(str()), *_]
            ):
                named = value.func if isinstance(value, ast.Call) else value
                names.add(ast.unparse(named).rpartition(".")[2])
    return names - {"Literal", "dict", "list", "Future"}


@pytest.mark.parametrize("source", ['x.raw["term"]', 'x.raw.get("term", 0)', "f'{raw[\"a\"]}'"])
def test_read_by_a_string_key_is_found(source: str) -> None:
    assert find_string_reads(source) == {"raw"}


def test_only_the_protocol_reads_responses_by_string_keys() -> None:
    """Use `holdfast.protocol.decoding.decode_response` instead."""
    found = set()
    for package in (CLIENT, SERVER, ROOT / "coordinator/holdfast_demo"):
        for path in set(package.rglob("*.py")) - set(package.glob("protocol/**/*.py")):
            names = find_string_reads(path.read_text(encoding="utf-8"))
            if not any(map(path.is_relative_to, READERS)):
                names &= RESPONSE_NAMES
            found |= {(path.relative_to(package).as_posix(), name) for name in names}
    assert found <= {(path, name) for path, (names, _) in ALLOWED.items() for name in names.split()}
