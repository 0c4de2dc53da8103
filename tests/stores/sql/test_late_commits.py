"""Tests that a key is not taken for free while the server hides the commit that has created its row (`kit/late_commits.py`)."""

from __future__ import annotations

from functools import partial

import pytest

import holdfast
from holdfast.stores.sql.dialect import DIALECTS
from holdfast.table.portable import PortableRecord
from kit.late_commits import commit_unseen_before
from kit.mysql import BOTH

pytestmark = pytest.mark.sampled("url", per_file=True)

KEY = "users/1"
RECORD = PortableRecord(KEY, None, '"receipt"', 600_000)


@pytest.fixture(params=BOTH)
def url(request):
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
def first(url):
    with holdfast.connect_sync(url) as client:
        yield client


@pytest.fixture
def second(url):
    with holdfast.connect_sync(url) as client:
        with client.lock("other"):  # creates the tables
            pass
        yield client


@pytest.fixture
def before(monkeypatch):
    return partial(commit_unseen_before, monkeypatch, DIALECTS["mysql"])


@pytest.mark.parametrize("keys", [[KEY], ["other", KEY]], ids=["one_key", "beside_a_used_key"])
@pytest.mark.parametrize("mode", ["exclusive", "shared"])
def test_new_key_is_refused_while_its_first_grant_is_hidden(first, second, before, keys, mode):
    grants = before("send_locking", first.lock(KEY, mode=mode).acquire)
    with pytest.raises(holdfast.NotAcquired) as refusal:
        second.lock(keys).acquire()
    assert [each.token for each in refusal.value.holders] == [grants[0].token]


def test_repeated_import_is_unchanged_while_the_first_one_is_hidden(first, second, before):
    before("lock_many_rows", partial(first.import_records, [RECORD], floor=0, operator="mover"))
    assert second.import_records([RECORD], floor=0, operator="mover").outcomes == ["unchanged"]


def test_new_key_is_done_while_its_import_is_hidden(first, second, before):
    before("send_locking", partial(first.import_records, [RECORD], floor=0, operator="mover"))
    with pytest.raises(holdfast.AlreadyDone):
        second.lock(KEY).acquire()
