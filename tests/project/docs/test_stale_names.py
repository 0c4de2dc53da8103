"""Tests that documentation pages, docstrings and comments mention only names and paths that exist."""

from pathlib import Path

import pytest
from stale_names import SOURCE_ROOTS, StaleName, find_stale_names

ROOT = Path(__file__).parents[3]
THIS_FILE = Path(__file__).relative_to(ROOT).as_posix()

ALLOWED = {
    "Python": "MetaPathFinder SourceLoader set_default_executor",
    "frameworks": "ATOMIC_REQUESTS FieldInfo LoopExit async_to_sync handle_payment preload_app task_routes",
    "Celery": "on_success task_always_eager visibility_timeout",
    "Django": "QueryDict UpdateView bound_method django_db_setup list_editable",
    "SQLAlchemy": "Mutable contains_eager flag_modified populate_existing",
    "Flask": "after_request current_app get_or_404 teardown_appcontext",
    "systems": "HTTP_PROXY HTTPS_PROXY MemoryMax ReadWritePaths protocol_version",
    "Linux": "dirty_expire_centisecs ip_nonlocal_bind overcommit_memory",
    "systemd": "SyslogLevelPrefix UnsetEnvironment",
    "PostgreSQL": "csearch_path hot_standby_feedback pg_control_checkpoint synchronous_standby_names transaction_timeout",
    "PostgreSQL's log": "auto_explain log_min_error_statement",
    "MariaDB": "Handler_write idle_transaction_timeout innodb_snapshot_isolation",
    "advisory locks": "advisory_lock pg_advisory_lock pg_advisory_lock_shared",
    "PgBouncer": "connect_query ignore_startup_parameters query_timeout",
    "Alembic": "autogenerate_plugins env.py include_schemas",
    "other lock services": "ETCD_LOCK_REV NewMutex add_listener max_leases",
    "Redis": "master_replid",
    "Redis clients": "DisableCache LockNotOwnedError PUB_SUB_LOCK",
    "Redisson": "RFairLock RFencedLock RReadWriteLock RSemaphore",
    "payment providers": "api_request_key order_id reference_id PaypalServersdkClient",
    "placeholders": "CONTROL_FILE GATE_FD LINK_FD LOOKUP_MS Locked OLDER_CHECKOUT cli/commands/NAME.py pay.py shop_owner",
    "programs that the reader saves": "stand_ins.py",
}
"""Names that belong to other software, or stand for a value of the reader's."""


@pytest.fixture(scope="module")
def stale_names():
    allowed = " ".join(ALLOWED.values()).split()
    found = find_stale_names(ROOT, ignored=frozenset({THIS_FILE}))
    return [each for each in found if each.name not in allowed]


def assert_none(stale):
    listing = "".join(f"\n{each.file}: {each.name}" for each in stale)
    assert not stale, f"correct these names, or add those of other software to ALLOWED:{listing}"


@pytest.mark.slow
@pytest.mark.parametrize("source_root", SOURCE_ROOTS)
def test_docstrings_and_comments_mention_only_existing_names(stale_names, source_root):
    in_source = [each for each in stale_names if not each.file.endswith(".md")]
    assert_none([each for each in in_source if each.file.startswith(source_root)])


@pytest.mark.slow
def test_pages_mention_only_existing_names(stale_names):
    assert_none([each for each in stale_names if each.file.endswith(".md")])


MODULE = '''"""Raises `OldError` or `NewError`; see docs/page.md and docs/gone.md."""

SIZE_MAX = "#1"  # was `OLD_MAX`, in gone.py


class NewError(Exception):
    """An error with `SIZE_MAX`.

    Attributes:
        size: Exists.
        count: Is no attribute.
    """

    size: int

    def retry_later(self, delay):
        """Replace `self.retry_now()`.

        Args:
            delay: Exists.
            size: Is no parameter.
        """
'''
PAGE = """`retry_later` and `from_example` exist, unlike `OldError`. See client/module.py and `tests/gone/`.

```python
from_example = 1
```
"""


def test_stale_name_scanner_flags_references_to_missing_names_but_not_to_existing_ones(tmp_path):
    for file, text in {"client/module.py": MODULE, "docs/page.md": PAGE}.items():
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(text)
    assert find_stale_names(tmp_path) == [
        StaleName("client/module.py", "NewError, Attributes: count"),
        StaleName("client/module.py", "OLD_MAX"),
        StaleName("client/module.py", "OldError"),
        StaleName("client/module.py", "docs/gone.md"),
        StaleName("client/module.py", "gone.py"),
        StaleName("client/module.py", "retry_later, Args: size"),
        StaleName("client/module.py", "retry_now"),
        StaleName("docs/page.md", "OldError"),
        StaleName("docs/page.md", "tests/gone/"),
    ]
