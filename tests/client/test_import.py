"""Tests of which modules `import holdfast` loads and which names it exports."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import holdfast

pytestmark = pytest.mark.slow

FOREIGN = (
    "holdfast_coordinator",
    "holdfast_ledger",
    "pysyncobj",
    "sqlalchemy",
    "psycopg",
    "redis",
    "click",
    "rich",
)


def loaded(statement: str) -> set[str]:
    script = f"import sys\n{statement}\nprint('\\n'.join(sys.modules))"
    run = subprocess.run(  # noqa: S603 - our own script
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    return set(run.stdout.split())


def test_creating_clients_imports_no_server_modules() -> None:
    """The async and the blocking client must work in an installation without extras or the server's dependencies.

    Such an installation has only aiohttp, msgpack, msgspec and websockets.
    """
    modules = loaded(
        "import holdfast\nfrom holdfast import connect, connect_sync\n"
        "connect('127.0.0.1:7601'); connect('memory://'); connect_sync('127.0.0.1:7601').close()"
    )
    assert "aiohttp" in modules
    assert not modules & set(FOREIGN)


LOCK_TABLE = {
    "holdfast.table.table",
    "holdfast.table.state",
    "holdfast.table.history",
    "holdfast.table.formats.layouts",
    "holdfast.protocol.history.history_views",
    "holdfast.results.explanation",
    "holdfast.results.records",
}
"""What `memory://` needs: the lock table, and the events that it gives to watches."""
NOT_FOR_A_LOCK = {
    *LOCK_TABLE,
    "holdfast.once",
    "holdfast.payments",
    "holdfast.monitoring.health",
    "holdfast.locks.election",
    "holdfast.locks.watch",
    "holdfast.locks.keys.key_templates",
    "holdfast.protocol.cluster.node_report",
    "holdfast.results.transfer",
    "aiohttp",  # which parses the system's certificates twice
    "websockets",
    "sqlalchemy.dialects.postgresql",
    "sqlalchemy.dialects.mysql",
}
FIRST_LOCK = """
import holdfast
hf = holdfast.connect_sync({!r})
assert hf.acquire_lock("k")
before = set(sys.modules)
assert hf.release_lock("k")
hf.close()
assert set(sys.modules) == before, "a release may run in a signal handler, where it must import nothing"
"""


@pytest.mark.parametrize(
    ("address", "needed"),
    [
        ("memory://", LOCK_TABLE),
        ("sqlite:///{}/locks.db", set()),
        pytest.param("redis_url", set(), marks=pytest.mark.needs("redis_server")),
        pytest.param(
            "postgres_url",
            {"sqlalchemy.dialects.postgresql"},
            marks=pytest.mark.needs("postgres_server"),
        ),
        pytest.param(
            "mariadb_url", {"sqlalchemy.dialects.mysql"}, marks=pytest.mark.needs("mariadb_server")
        ),
    ],
)
def test_first_lock_in_a_store_imports_only_what_that_store_needs(
    request: pytest.FixtureRequest, tmp_path: Path, address: str, needed: set[str]
) -> None:
    address = address.format(tmp_path) if ":" in address else request.getfixturevalue(address)
    assert loaded(FIRST_LOCK.format(address)) & NOT_FOR_A_LOCK == needed


def test_blocking_client_of_a_cluster_imports_its_transport_before_the_first_call() -> None:
    modules = loaded("import holdfast\nholdfast.connect_sync('127.0.0.1:7601')")
    assert modules & NOT_FOR_A_LOCK == {"aiohttp"}


def test_lock_command_imports_only_what_a_lock_needs() -> None:
    modules = loaded(
        "import holdfast.cli.app, holdfast.cli.commands.lock, holdfast.api.asynchronous"
    )
    explains_denials = "holdfast.monitoring.health"
    assert modules & {*NOT_FOR_A_LOCK, "rich"} == {explains_denials}


def test_importing_exceptions_loads_no_network_library() -> None:
    assert "aiohttp" not in loaded("import holdfast\nholdfast.NotAcquired")


def test_plain_import_offers_submodules_and_keeps_no_mock() -> None:
    program = """
import holdfast, unittest.mock
holdfast.wire, holdfast.errors, holdfast.options.LockKeywords, holdfast.tracing.instrument
with unittest.mock.patch("holdfast.locks.grant.current_grant"):
    holdfast.current_grant
assert holdfast.current_grant is holdfast.locks.grant.current_grant
"""
    assert "holdfast.locks.grant" in loaded(program)


def test_except_clause_needs_no_import() -> None:
    """An import there could be interrupted, and fails while the interpreter shuts down."""
    assert "holdfast.errors" in loaded("import holdfast\nvars(holdfast)['HoldfastError']")


def test_importing_the_package_loads_no_message_types() -> None:
    assert "holdfast.protocol.views" not in loaded("import holdfast")


def test_client_of_a_cluster_decodes_responses_without_loading_the_lock_table() -> None:
    modules = loaded("import holdfast\nholdfast.connect('127.0.0.1:7601')")
    assert {each for each in modules if each.startswith("holdfast.table.")} == {
        "holdfast.table.portable"
    }


def test_the_help_of_the_command_loads_no_network_library() -> None:
    """Loading the CLI's commands must not import network libraries, which would double its startup time.

    Shell completion starts the CLI on every press of Tab.
    """
    modules = loaded("from holdfast.cli.app import command; list(command.commands.values())")
    assert not modules & {"aiohttp", "yaml", "pysyncobj", "sqlalchemy"}


def test_every_name_in_dunder_all_is_importable() -> None:
    for name in holdfast.__all__:
        assert getattr(holdfast, name) is not None
        assert name in dir(holdfast)
    with pytest.raises(AttributeError):
        _ = holdfast.no_such_name


def test_no_message_type_is_analyzed_after_its_import():
    """The msgspec library must inspect all of Holdfast's message types at import, and not on their first use.

    msgspec can crash if one thread decodes a type while another thread is still inspecting it. The test detects a late
    inspection by watching for calls to msgspec's Python helper functions.
    """
    program = """
import contextlib, importlib, pkgutil, sys, msgspec, holdfast.protocol as protocol
late = set()
names = [each.name for each in pkgutil.walk_packages(protocol.__path__, "holdfast.protocol.")]
for name in set(names) - {"holdfast.protocol.stream_entries"}:  # its decoders are built at import
    for kind in list(vars(importlib.import_module(name)).values()):
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__module__ == name:
            with contextlib.suppress(msgspec.ValidationError, TypeError):
                sys.setprofile(lambda frame, *_: "_utils" in frame.f_code.co_filename and late.add(kind.__name__))
                msgspec.convert(None, kind)
            sys.setprofile(None)
print(sorted(late))
"""
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stdout.strip() == "['GrantView', 'LockGrantView']"  # which are only encoded
