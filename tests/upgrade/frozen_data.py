"""The data that each release has stored, in tests/fixtures/releases, and functions that restore it.

tools/data_fixtures.py writes the files. A restore moves every deadline forward by their age, so no lease or result ever expires.
All other times age as they would in a real store, so a test must not depend on the age of a record.
"""

from __future__ import annotations

import contextlib
import gzip
import json
import re
from pathlib import Path
from typing import Final

import pytest
import redis
import sqlalchemy

from holdfast.runtime.wall_clock import wall_time_ms
from holdfast_coordinator import config
from holdfast_coordinator.offline import backups
from kit.cluster import run_in_background
from kit.mysql import to_sqlalchemy_url
from kit.redis import shift_deadlines

ROOT: Final = Path(__file__).parents[2]
FOLDER: Final = ROOT / "tests" / "fixtures" / "releases"

FIRST_RELEASES: Final = {
    "0.1.0-first": (
        *("store.sqlite", "store.postgres", "store.redis", "store.cluster"),
        *("ledger.sqlite", "ledger.postgres", "history.cluster", "history.restored"),
        *("shared.cluster", "force.cluster"),
    ),
    "0.1.0-third": ("once", "refund ids"),
    "0.2.0": ("witness.sqlite", "export.sqlite", "export.cluster", "reconcile", "reversals"),
    "0.3.0": ("store.mysql", "store.mariadb", "ledger.mysql", "ledger.mariadb", "payment"),
    "0.4.0": ("booking times",),
    "0.6.0": (
        *("shared.sqlite", "shared.postgres", "shared.mysql", "shared.mariadb"),
        *("force.sqlite", "force.postgres", "force.mysql", "force.mariadb", "force.redis"),
    ),
    "0.8.0": ("shared.redis",),
}
"""The files and the features that each release was the first to have. Every later release must have them too."""
KINDS_OF_FILE: Final = ("store", "witness", "ledger", "export", "history")
REQUIREMENTS: Final = {
    "store.cluster": "node_processes",
    "store.redis": "redis_server",
    **{
        f"{what}.{database}": f"{database}_server"
        for what in ("store", "ledger")
        for database in ("postgres", "mysql", "mariadb")
    },
}
DEADLINES: Final = {
    "holdfast_sessions": "deadline_ms",
    "holdfast_records": "expires_ms",
    "holdfast_generations": "expires_ms",
}


def list_published_releases():
    """Return the releases of the upgrading page's table. "0.1.0, first build" becomes `0.1.0-first`."""
    page = (ROOT / "docs" / "operations" / "upgrading.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| ([\d.]+)(?:, (\w+) build)? \| `\w+` \|", page, re.MULTILINE)
    return ["-".join(filter(None, row)) for row in rows]


def _rank(release):
    version, _, build = release.partition("-")
    return [int(each) for each in version.split(".")], build


RELEASES: Final = sorted(
    {*list_published_releases(), *(each.name for each in FOLDER.iterdir())}, key=_rank
)


class Frozen:
    """One file of one release, such as `store.sqlite`."""

    def __init__(self, release, name):
        self.release, self.name = release, name
        self.kind, _, self.database = name.partition(".")

    def has(self, feature):
        """Return whether the release had `feature`, a name in `FIRST_RELEASES`."""
        (first,) = (release for release, added in FIRST_RELEASES.items() if feature in added)
        return _rank(first) <= _rank(self.release)

    def read(self):
        return gzip.decompress((FOLDER / self.release / f"{self.name}.gz").read_bytes())

    def copy_to(self, path):
        path.write_bytes(self.read())
        return path

    @property
    def written(self):
        """What tools/data_writer.py printed when it wrote the data. For an export, that is the data of its store."""
        return self._read_notes()[self.name.replace("export.", "store.")]

    @property
    def age_ms(self):
        return wall_time_ms() - self._read_notes()["frozen_at_ms"]

    def _read_notes(self):
        return json.loads((FOLDER / self.release / "written.json").read_text())


_ALL_FILES: Final = [
    Frozen(release, name)
    for release in RELEASES
    for added in FIRST_RELEASES.values()
    for name in added
    if name.partition(".")[0] in KINDS_OF_FILE
]
FILES: Final = [each for each in _ALL_FILES if each.has(each.name)]
"""The files that must exist."""


def for_each_file(fixture, accept):
    """Return a mark that passes to `fixture`, in turn, each of the `FILES` for which `accept` is true."""
    cases = [
        pytest.param(each, id=f"{each.release}-{each.name}", marks=_list_marks(each))
        for each in filter(accept, FILES)
    ]
    return pytest.mark.parametrize(fixture, cases, indirect=True)


def _list_marks(frozen):
    return [pytest.mark.needs(REQUIREMENTS[frozen.name])] if frozen.name in REQUIREMENTS else []


@contextlib.contextmanager
def restore(frozen, request, directory):
    """Restore a store or a ledger, and yield its address. `request` provides the servers."""
    if frozen.database == "cluster":
        with _restore_cluster(frozen, request.getfixturevalue("new_cluster"), directory) as address:
            yield address
    elif frozen.database == "redis":
        yield _restore_redis(frozen, request.getfixturevalue("redis_url"))
    else:
        yield _restore_sql(frozen, request, directory)


@contextlib.contextmanager
def _restore_cluster(frozen, new_cluster, directory):
    """Deadlines need no change here, because a cluster's time stands still while it is stopped."""

    def restore_backup(config_path):
        backup = frozen.copy_to(directory / "backup")
        backups.restore(backup, config.load(config_path, {}), (), keep_holds=True)

    cluster = new_cluster(nodes=1, settings="incarnation: 1", before_start=restore_backup)
    with run_in_background(cluster):
        yield cluster.endpoints


def _restore_redis(frozen, url):
    with redis.Redis.from_url(url, decode_responses=True) as server:
        writers = {
            "string": server.set,
            "hash": lambda name, fields: server.hset(name, mapping=fields),
            "set": lambda name, members: server.sadd(name, *members),
            "zset": lambda name, scores: server.zadd(name, dict(scores)),
        }
        for name, key in json.loads(frozen.read()).items():
            writers[key["type"]](name, key["value"])
            if key["ttl_ms"]:
                server.pexpire(name, key["ttl_ms"])
        shift_deadlines(server, seconds=frozen.age_ms / 1000)
    return url


def _restore_sql(frozen, request, directory):
    if frozen.database == "sqlite":
        url = f"sqlite:///{frozen.copy_to(directory / 'frozen.db')}"
        if frozen.kind == "store" and frozen.has("witness.sqlite"):
            Frozen(frozen.release, "witness.sqlite").copy_to(directory / "frozen.db-holdfast")
    else:
        url = request.getfixturevalue(f"{frozen.database}_url")
    if frozen.database in ("mysql", "mariadb"):
        request.getfixturevalue(f"{frozen.database}_server").run_script(url, frozen.read())
    engine = sqlalchemy.create_engine(to_sqlalchemy_url(url), poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        if frozen.database == "postgres":
            connection.execution_options(no_parameters=True).exec_driver_sql(frozen.read().decode())
        for table in DEADLINES.keys() & sqlalchemy.inspect(connection).get_table_names():
            column = DEADLINES[table]
            connection.exec_driver_sql(f"UPDATE {table} SET {column} = {column} + {frozen.age_ms}")  # noqa: S608 - constants
    return url
