"""Tests that the client, key templates and the HTTP API validate keys alike, and that old keys stay reachable."""

from __future__ import annotations

import unicodedata
from typing import Any

import pytest

import holdfast
from holdfast.locks.keys.key_templates import KeyTemplates
from holdfast.protocol import bodies
from holdfast.protocol import operations as requests
from holdfast.protocol.key_validation import invalid_key_reason
from holdfast.protocol.problems import Problem
from holdfast.table.limits.definitions import Limits

COMPOSED, DECOMPOSED = "Zo\u00eb", "Zoe\u0308"

PERSIAN, EMOJI = "\u0645\u06cc\u200c\u062e", "\U0001f469\u200d\U0001f4bb"

GOOD = ["k", "a key/with spaces", COMPOSED, "注文", PERSIAN, EMOJI, "customer:7"]
BAD = {
    "pay\u00a07": r"a no-break space \(U\+00A0\)",
    "pay\u200b7": r"a zero width space \(U\+200B\)",
    "pay\u202e7": r"right-to-left override",
    "pay\ufeff": "which is invisible",
    "pay\u2028": "which is invisible",
    " pay": "begins or ends with a space",
    "pay ": "begins or ends with a space",
    f"{COMPOSED} ": "begins or ends with a space",
    DECOMPOSED: r"composed form \(NFC\), in which it is 'Zo\\xeb'",
}


@pytest.mark.parametrize("key", GOOD)
def test_visible_text_in_any_script_is_valid_key(key: str) -> None:
    assert invalid_key_reason(key) is None
    assert requests.parse_acquire_request(_acquire(key), str, Limits()).keys == (key,)
    assert KeyTemplates(lambda order: order, "{order}")((key,), {}) == [key]


@pytest.mark.parametrize(("key", "told"), BAD.items(), ids=map(ascii, BAD))
class TestLooksLikeAnother:
    """Tests of keys that look like other keys, with which two workers would take different locks for one visible name."""

    async def test_client_refuses_confusable_key(self, kit: Any, key: str, told: str) -> None:
        client = kit.client()
        for ask in (
            client.acquire_lock(key),
            client.lock(["a", key]).acquire(),
            client.election(key).campaign().__aenter__(),
        ):
            with pytest.raises(holdfast.BadRequest, match=told) as refused:
                await ask
            assert refused.value.field == "key"
        assert kit.cluster.seen == []

    def test_lock_key_template_refuses_argument_with_lookalike_characters(
        self, key: str, told: str
    ) -> None:
        with pytest.raises(ValueError, match=f"order .*{told}"):
            KeyTemplates(lambda order: order, "customer:{order}:collect")((key,), {})

    def test_node_refuses_confusable_key(self, key: str, told: str) -> None:
        for body in (_acquire(key), _acquire(None, ["a", key])):
            with pytest.raises(Problem, match=told):
                requests.parse_acquire_request(body, str, Limits())

    def test_existing_confusable_key_is_accepted_by_read_force_release_and_resolve(
        self, key: str, told: str
    ) -> None:
        """An older version may have granted a key that is now invalid, and operators must still be able to manage that key."""
        del told
        assert requests.parse_read_locks_request(
            bodies.ReadLocksBody(key=key), 100
        ) == requests.SingleLockQuery(key)
        force = bodies.ForceReleaseBody(key=key, reason="r", operator="o")
        assert requests.parse_force_release_request(force).key == key
        resolve = bodies.ResolveClosedKeyBody(key=key, token=1, reason="r", operator="o")
        assert requests.parse_resolve_request(resolve).key == key


def _acquire(key: str | None, keys: list[str] | None = None) -> bodies.AcquireBody:
    return bodies.AcquireBody(key=key, keys=keys, ttl_ms=1000)


async def test_unnormalized_key_held_by_older_client_is_readable_and_releasable(kit: Any) -> None:
    kit.cluster.take(DECOMPOSED)
    client = kit.client()
    assert (await client.read_lock(DECOMPOSED)).holders
    assert (await client.read_lock(COMPOSED)).holders == ()
    assert [each.key for each in (await client.list_locks(DECOMPOSED[:3])).locks] == [DECOMPOSED]


def test_composed_and_decomposed_fixtures_differ_only_in_normalization() -> None:
    assert unicodedata.normalize("NFC", DECOMPOSED) == COMPOSED != DECOMPOSED


@pytest.mark.parametrize("of", [holdfast.connect, holdfast.connect_sync])
class TestSentences:
    """Tests of the error messages for arguments that users of other lock libraries commonly pass."""

    def test_non_text_key_raises_explanatory_error(self, of: Any) -> None:
        hf = of("memory://")
        for key, told in {
            1234: r"not int: write str\(key\)",
            b"1234": r"write key\.decode\(\)",
        }.items():
            for keys in (key, [key], ["a", key]):
                with pytest.raises(TypeError, match=told):
                    hf.lock(keys)
        with pytest.raises(TypeError, match="a key must be text, not None"):
            hf.lock(None)
        with pytest.raises(ValueError, match="no key"):
            hf.lock([])

    @pytest.mark.parametrize("wrong", [True, "5", -1, float("nan")])
    def test_invalid_duration_raises_value_error(self, of: Any, wrong: Any) -> None:
        """A duration such as `wait` or `ttl` must be rejected if it is not a valid number of seconds.

        For example, `wait=True` would otherwise silently mean a wait of one second.
        """
        hf = of("memory://")
        told = "None for no limit; not"
        with pytest.raises(ValueError, match=told):
            hf.lock("k", wait=wrong)
        for name in ("ttl", "max_hold", "progress_within"):
            with pytest.raises(
                ValueError, match=f"{name} must be a .*number of seconds.* not {wrong!r}"
            ):
                hf.lock("k", **{name: wrong})
        with pytest.raises(ValueError, match="timeout must be"):
            of("memory://", timeout=wrong)


def test_lock_key_template_refuses_bytes_and_none_arguments() -> None:
    """A decorator such as `@hf.locked("customer:{customer}")` must refuse bytes or None as the value for its key.

    Bytes would give the key `customer:b'1234'`, so a worker that passes the text "1234" would take a different lock.
    """
    hf = holdfast.connect_sync("memory://")
    for wrong in (b"1234", bytearray(b"1234"), None):
        with pytest.raises(ValueError, match="customer is"):
            hf.locked("customer:{customer}")(lambda customer: pytest.fail("it ran"))(wrong)


async def test_bytes_key_error_suggests_decode_in_every_call(kit: Any) -> None:
    client, key = kit.client(), b"k"
    operator = {"reason": "r", "operator": "o"}
    for ask in (
        lambda: client.acquire_lock(key),
        lambda: client.read_lock(key),
        lambda: client.list_locks(key),
        lambda: client.explain(key),
        lambda: client.closures(key),
        lambda: client.history_page(key),
        lambda: client.force_release(key, **operator),
        lambda: client.resolve(key, token=1, **operator),
        lambda: client.watch(key).begin(),
    ):
        with pytest.raises(TypeError, match=r"write key\.decode\(\)"):
            await ask()
    assert await client.release_lock(key) is False
