"""Tests of `holdfast move` from and to every kind of server, and of what only a cluster has."""

from __future__ import annotations

import contextlib
import gc
import hashlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
import trustme

import holdfast
from cli.move.moved_work import OPERATOR, check_arrival, fill, grants
from holdfast.cli.records import record_transfer
from kit.cluster import run_in_background
from kit.command import run
from kit.waiting import block_until


@pytest.fixture
def start_cluster(new_cluster, tmp_path):
    with contextlib.ExitStack() as stack:

        def start(name, settings="", tls=None):
            cluster = new_cluster(tmp_path / name, nodes=1, settings=settings, tls=tls)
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


def start_guarded_cluster(start_cluster, directory):
    """Start a cluster with an authority and a token of its own. Return its endpoints, and a client that has every right."""
    directory.mkdir()
    authority, token = trustme.CA(), directory.name * 43
    authority.cert_pem.write_to_path(directory / "ca.pem")
    leaf = authority.issue_cert("127.0.0.1")
    leaf.cert_chain_pems[0].write_to_path(directory / "node.pem")
    leaf.private_key_pem.write_to_path(directory / "node.key")
    (directory / "token").write_text(token)
    settings = f"""
http_tls: {{certificate: node.pem, key: node.key, ca: ca.pem}}
access:
  identities:
    - name: olga
      bearer_sha256: [{hashlib.sha256(token.encode()).hexdigest()}]
      may: [{{rights: [admin, read, force, acquire]}}]
"""
    tls = holdfast.tls_context(ca_file=directory / "ca.pem")
    endpoints = start_cluster(directory.name, settings, tls)
    return endpoints, holdfast.connect_sync(endpoints, token=token, tls=tls, ttl=60)


# A command leaves the shutdown of its TLS connections to the end of its process, which here goes on.
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_move_between_clusters_with_different_credentials_says_which_are_missing(
    start_cluster, tmp_path
):
    source, old = start_guarded_cluster(start_cluster, tmp_path / "a")
    target, new = start_guarded_cluster(start_cluster, tmp_path / "b")
    stores = (source, target, "--ca", tmp_path / "a/ca.pem", "--bearer-file", tmp_path / "a/token")
    authority = ("--target-ca", tmp_path / "b/ca.pem")
    with old, new:
        shop, fence = fill(old)
        for options in (("--dry-run",), (), authority):
            refused = run("move", *stores, *options, *OPERATOR)
            assert (refused.exit_code, "--target-bearer-file" in refused.stderr) == (1, True)
        assert f"{target} denies access" in refused.stderr
        move(*stores, *authority, "--target-bearer-file", tmp_path / "b/token")
        check_arrival(old, new, shop, fence)
    gc.collect()


def test_database_that_sorts_keys_differently_exports_all_and_is_not_moved_unverified(
    postgres_server, sqlite_url, monkeypatch
):
    server = sa.create_engine(
        postgres_server.url(), isolation_level="AUTOCOMMIT", poolclass=sa.NullPool
    )
    with server.connect() as connection:
        connection.exec_driver_sql(
            "CREATE DATABASE windows ENCODING 'WIN1252' TEMPLATE template0 LOCALE 'C'"
        )
    source, keys = postgres_server.url("windows"), ["a", "b€", "bé", "c"]  # in the order of WIN1252
    monkeypatch.setattr(record_transfer, "RECORDS_PER_SQL_PAGE", 2)
    with holdfast.connect_sync(source) as old:
        records = [holdfast.PortableRecord(key, "d", "1", 10**7) for key in keys]
        old.import_records(records, floor=0, operator="o")
        first = old.read_records(limit=2)
        second = old.read_records(after=first.next, limit=2)
        assert [each.key for each in first.records + second.records] == keys
        refused = run("move", source, sqlite_url, *OPERATOR)
        assert (refused.exit_code, "is not UTF-8" in refused.stderr) == (1, True)
        assert grants(old)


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
        assert "holdfast force" not in waiting.stderr  # that ends no delay
        assert run("unseal", source, *OPERATOR).exit_code == 0
        assert old.resolve("device", token=token, reason="r", operator="o")
        move(source, sqlite_url, "--drop-checkpoints")
