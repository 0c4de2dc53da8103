"""Tests of `holdfast move` from and to every kind of server, and of what only a cluster has."""

from __future__ import annotations

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

import holdfast
from cli.move.moved_work import OPERATOR, check_arrival, fill, grants
from kit.cluster import run_in_background
from kit.command import run
from kit.waiting import block_until


@pytest.fixture
def start_cluster(new_cluster, tmp_path):
    with contextlib.ExitStack() as stack:

        def start(name, settings=""):
            cluster = new_cluster(tmp_path / name, nodes=1, settings=settings)
            stack.enter_context(run_in_background(cluster))
            return cluster.endpoints

        yield start


@pytest.fixture
def sqlite_url(tmp_path):
    return f"sqlite:///{tmp_path / 'locks.db'}"


def move(*arguments):
    moved = run("move", *arguments, *OPERATOR)
    assert moved.exit_code == 0, moved.stderr
    return moved


def test_records_and_fences_survive_moves_through_every_kind_of_store(
    sqlite_url, postgres_url, mysql_url, mariadb_url, start_cluster
):
    route = [
        sqlite_url,
        mysql_url,
        start_cluster("a"),
        start_cluster("b"),
        postgres_url,
        mariadb_url,
    ]
    with contextlib.ExitStack() as stack:
        clients = {each: stack.enter_context(holdfast.connect_sync(each, ttl=60)) for each in route}
        shop, fence = fill(clients[route[0]])
        for source, target in itertools.pairwise(route):
            move(source, target, "--dry-run")
            move(source, target)
            check_arrival(clients[source], clients[target], shop, fence)
            assert not grants(clients[source])
            with clients[target].lock("plain") as grant:
                fence = grant.fence


def test_two_addresses_of_one_store_are_refused_and_leave_it_open(postgres_url):
    with holdfast.connect_sync(postgres_url) as hf:
        assert grants(hf)
        alias = postgres_url.replace("127.0.0.1", "localhost")
        refused = run("move", postgres_url, alias, *OPERATOR)
        assert (refused.exit_code, "the same store" in refused.stderr) == (1, True)
        assert grants(hf)


@pytest.mark.usefixtures("rare_renewals")
def test_holder_whose_renewal_commits_after_its_old_deadline_is_waited_for(
    postgres_url, sqlite_url
):
    engine = sa.create_engine(postgres_url, poolclass=sa.NullPool)
    set_deadline = sa.text("UPDATE holdfast_sessions SET deadline_ms = deadline_ms + :change")
    count_blocked = sa.text(
        "SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"
    )
    with (
        holdfast.connect_sync(postgres_url, ttl=600) as old,
        old.lock("accounts/7"),
        engine.connect() as renewal,
        ThreadPoolExecutor(1) as threads,
    ):
        renewal.execute(set_deadline, {"change": -600_000})
        renewal.commit()
        renewal.execute(set_deadline, {"change": 600_000})
        assert not old.list_locks().locks
        moving = threads.submit(run, "move", postgres_url, sqlite_url, *OPERATOR, "--wait", 0)
        block_until(lambda: moving.done() or renewal.scalar(count_blocked))
        renewal.commit()
        assert (moving.result().exit_code, "accounts/7" in moving.result().stderr) == (1, True)


def test_cluster_that_is_too_small_is_refused_before_the_source_is_sealed(
    sqlite_url, start_cluster
):
    target = start_cluster("small", "limits: {done_max: 10}")
    with holdfast.connect_sync(sqlite_url) as old:
        fill(old)
        for options in (("--dry-run",), ()):
            refused = run("move", sqlite_url, target, *OPERATOR, *options)
            assert (refused.exit_code, "done_max of at least 16" in refused.stderr) == (1, True)
        assert grants(old)


def test_checkpoints_and_lock_delays_of_a_cluster_are_not_lost_silently(sqlite_url, start_cluster):
    source = start_cluster("old")
    with holdfast.connect_sync(source, ttl=60) as old:
        with old.lock("job") as grant:
            grant.checkpoint("half")
            move(source, sqlite_url, "--dry-run")  # a holder takes its checkpoint with it
            grant.mark_failed()
        refused = run("move", source, sqlite_url, *OPERATOR)
        assert (refused.exit_code, "checkpoints of 1 key" in refused.stderr) == (1, True)

        with old.lock("device", on_unclean="delay", delay=50, unclean_on_error=True) as grant:
            grant.mark_failed()
        token = old.read_lock("device").closed.token
        waiting = run("move", source, sqlite_url, *OPERATOR, "--drop-checkpoints", "--wait", 0)
        assert (waiting.exit_code, "device: closed after a crash" in waiting.stderr) == (1, True)
        assert run("unseal", source, *OPERATOR).exit_code == 0
        assert old.resolve("device", token=token, reason="r", operator="o")
        move(source, sqlite_url, "--drop-checkpoints")
