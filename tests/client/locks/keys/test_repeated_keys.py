"""Tests that a key which is repeated in one call is taken once."""

import pytest

import holdfast

CART, TAKEN = ["tea", "cup", "tea"], ("tea", "cup")
ACCOUNTS = ["accounts/{payer}", "accounts/{payee}"]


@pytest.fixture
def hf(holdfast_cluster):
    return holdfast_cluster.connect_sync()


@pytest.mark.parametrize("kind", ["lock", "shared"])
async def test_lock_takes_a_repeated_key_once_in_the_order_given(hf, holdfast_cluster, kind):
    with getattr(hf, kind)(CART) as grant:
        assert grant.keys == TAKEN
    async with holdfast_cluster.connect() as client, getattr(client, kind)(iter(CART)) as grant:
        assert grant.keys == TAKEN
    assert not holdfast_cluster.held()


def test_acquire_lock_takes_a_repeated_key_once(hf):
    assert hf.acquire_lock(["tea", "tea"])
    assert hf.release_lock("tea")
    assert not hf.is_locked("tea")


async def test_locked_function_runs_when_two_templates_give_one_key(hf, holdfast_cluster):
    @hf.locked(ACCOUNTS)
    def transfer(payer, payee):
        return holdfast.current_grant().keys

    assert (transfer(7, 7), transfer(8, 7)) == (("accounts/7",), ("accounts/8", "accounts/7"))
    async with holdfast_cluster.connect() as client:

        @client.locked(ACCOUNTS)
        async def transfer_later(payer, payee):
            return holdfast.current_grant().keys

        assert await transfer_later(7, "7") == ("accounts/7",)
