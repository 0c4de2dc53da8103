"""Tests of the store on a MySQL or MariaDB server that does not flush each commit."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine

import holdfast
from kit.mysql import BOTH, EPHEMERAL, SERVERS, set_globally, to_sqlalchemy_url
from kit.payments import KEY, OPERATOR, PAID, Shop

pytestmark = pytest.mark.sampled("server", per_file=True)

REMEDY = r"Set innodb_flush_log_at_trx_commit=1, and sync_binlog=1 .*\?assume_safe=true"


@pytest.fixture(params=BOTH)
def server(request):
    return request.getfixturevalue(f"{request.param}_server")


@pytest.fixture
def url(server, request):
    return request.getfixturevalue(f"{server.scheme}_url")


def not_flushing(server, value=0):
    return set_globally(server, innodb_flush_log_at_trx_commit=value)


def run_once(hf, name, runs):
    @hf.once("jobs/{name}")
    def run(name):
        runs.append(name)

    run(name)


@pytest.mark.parametrize("value", [0, 2])
def test_once_and_payment_are_refused_before_their_work_but_locks_are_not(
    server, url, value, caplog
):
    runs, shop = [], Shop()
    with not_flushing(server, value), holdfast.connect_sync(url) as hf:
        collect = hf.payment("payments/{payment}", **shop.options)(shop.send)
        for call in (
            lambda: run_once(hf, "a", runs),
            lambda: collect("p", 5),
            lambda: hf.settle(collect, "p", 5),
        ):
            with pytest.raises(holdfast.Unsuitable, match=rf"commit={value}\).*{REMEDY}"):
                call()
        assert (runs, shop, list(hf.all_closures())) == ([], Shop(), [])
        with hf.lock(KEY), hf.lock("readers", mode="shared"):
            assert len(hf.list_locks().locks) == 2
    assert caplog.messages == []


async def test_running_client_follows_each_change_of_the_setting(server, url):
    runs = []
    async with holdfast.connect(url) as hf:

        @hf.once("jobs/{name}")
        async def run(name):
            runs.append(name)

        await run("before")
        with not_flushing(server), pytest.raises(holdfast.Unsuitable, match=REMEDY):
            await run("after")
        assert runs == ["before"]
        await run("after")
    assert runs == ["before", "after"]


def test_result_of_work_that_began_on_a_flushing_server_is_stored(server, url):
    with holdfast.connect_sync(url) as hf, not_flushing(server, 1):

        @hf.once("jobs/{name}")
        def run(name):
            server.query("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
            with hf.lock("notices the change"):
                return name

        assert run("a") == "a"
        assert [each.by for each in hf.all_closures()] == ["done"]


def test_records_can_be_read_but_not_resolved_or_imported(server, url):
    with holdfast.connect_sync(url) as hf:
        run_once(hf, "a", [])
        (done,) = hf.all_closures()
        with not_flushing(server):
            with pytest.raises(holdfast.Unsuitable, match=REMEDY):
                hf.resolve(done.key, token=done.token, **OPERATOR)
            page = hf.read_records()
            with pytest.raises(holdfast.Unsuitable, match=REMEDY):
                hf.import_records(page.records, floor=page.floor, operator="olga")
            assert [(each.key, each.token) for each in hf.all_closures()] == [
                (done.key, done.token)
            ]


def test_result_of_a_plain_lock_is_stored_because_its_work_has_run(server, url):
    with not_flushing(server), holdfast.connect_sync(url) as hf:
        with hf.lock("plain") as grant:
            grant.complete("result", retain=600)
        with pytest.raises(holdfast.AlreadyDone):
            hf.lock("plain").acquire()


def test_address_or_engine_can_vouch_for_the_server(server, url):
    engine = create_engine(to_sqlalchemy_url(url))
    vouching = [f"{url}?assume_safe=true", engine.execution_options(holdfast_assume_safe=True)]
    shop = Shop()
    with not_flushing(server):
        for target in vouching:
            with holdfast.connect_sync(target, require="durability=disk") as hf:
                assert hf.payment("payments/{payment}", **shop.options)(shop.send)("p", 5) == PAID
        for target in (f"{url}?assume_safe=false", engine):
            with holdfast.connect_sync(target) as hf, pytest.raises(holdfast.Unsuitable):
                run_once(hf, "a", [])
    assert len(shop.sent) == 1
    engine.dispose()


def test_required_durability_refuses_locks_too_while_the_server_does_not_flush(server, url):
    with holdfast.connect_sync(url, require="durability=disk") as hf:
        with not_flushing(server), pytest.raises(holdfast.Unsuitable, match=REMEDY):
            hf.acquire_lock("k")
        assert hf.acquire_lock("k")
        with not_flushing(server):
            with pytest.raises(holdfast.HoldfastError, match="durability=disk"):
                hf.acquire_lock("other")
            assert hf.release_lock("k")


def test_sync_binlog_does_not_matter_without_a_binary_log(server, url):
    runs = []
    with set_globally(server, sync_binlog=0), holdfast.connect_sync(url) as hf:
        run_once(hf, "a", runs)
    assert runs == ["a"]


@pytest.mark.parametrize(
    "scheme",
    [
        pytest.param("mariadb", marks=pytest.mark.needs("mariadb_server")),
        pytest.param("mysql", marks=[pytest.mark.needs("mysql_server"), pytest.mark.release]),
    ],
)
def test_binary_log_must_be_flushed_unless_innodb_flushes_the_commit_itself(scheme):
    accepted = {(1, 1): True, (1, 0): False, (1, 2): False}
    if scheme == "mariadb":
        accepted[3, 0] = True
    settings = [*(each for each in EPHEMERAL if each != "skip-log-bin"), "log-bin=binlog"]
    runs = []
    with SERVERS[scheme](settings) as server, holdfast.connect_sync(server.new_database()) as hf:
        for (flush, sync), is_accepted in accepted.items():
            name = f"{flush}-{sync}"
            with set_globally(server, innodb_flush_log_at_trx_commit=flush, sync_binlog=sync):
                if is_accepted:
                    run_once(hf, name, runs)
                else:
                    with pytest.raises(holdfast.Unsuitable, match=rf"\(sync_binlog={sync}\)"):
                        run_once(hf, name, runs)
            assert (name in runs) == is_accepted
