"""Tests of how a cluster's member configuration is encoded in log entries and snapshots."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_coordinator.raft.membership.configuration import (
    ADDRESS_BYTES_MAX,
    MEMBERS_MAX,
    NAME_BYTES_MAX,
    NUMBER_MAX,
    PORT_MAX,
    SNAPSHOT_MAGIC,
    Configuration,
    ConfigurationDecodeError,
    Member,
    VoterSet,
    build_snapshot_payload,
    decode_configuration,
    encode_members,
    initial_configuration,
    is_majority,
    resolve_member_addresses,
    split_snapshot_payload,
)

TWO = (Member("n1", ("10.0.0.1", 7701), "http://10.0.0.1:7601", directory="ab" * 16), Member("n2"))


def test_snapshot_includes_configuration_only_after_membership_change() -> None:
    """Snapshots include a member list only once the cluster's members have changed.

    Until then, they keep the format that older versions of Holdfast can read.
    """
    assert (
        build_snapshot_payload(None, b"state")
        == build_snapshot_payload(initial_configuration(["n1"]), b"state")
        == b"state"
    )
    assert split_snapshot_payload(b"state") == (None, b"state")
    changed = Configuration(17, TWO, epoch=2)
    assert split_snapshot_payload(build_snapshot_payload(changed, b"state")) == (changed, b"state")


def test_member_name_of_min_and_max_length_is_accepted() -> None:
    for name in ("a", "n" * 64):
        members = (Member(name),)
        assert decode_configuration(1, encode_members(members, 0)).members == members


def fields(**changed: object) -> list[object]:
    values = {"name": "n1", "host": "", "port": 1, "http": "", "votes": True, "id": "", "at": 0}
    return list((values | changed).values())


@pytest.mark.parametrize(
    "members",
    [
        [],
        [fields(), fields()],
        [fields(name="n2"), fields()],
        [fields(votes=False)],
        [fields(name="")],
        [fields(name="n" * 256)],
        [fields(port=65_536)],
        [fields(id="AB" * 16)],
        [fields(at=-1)],
        [fields(votes=1)],
        [fields()[:-1]],
        [fields(name=f"n{number}") for number in range(MEMBERS_MAX + 1)],
    ],
)
def test_invalid_configuration_is_rejected(members: list[object]) -> None:
    with pytest.raises(ConfigurationDecodeError):
        decode_configuration(1, msgpack.packb([1, 0, members]))


@given(st.binary(max_size=60))
def test_decoding_arbitrary_bytes_raises_only_configuration_decode_error(data: bytes) -> None:
    try:
        found = decode_configuration(1, data)
    except ConfigurationDecodeError:
        return
    assert decode_configuration(1, encode_members(found.members, found.epoch)) == found


LARGEST = {
    "name": "n" * NAME_BYTES_MAX, "host": "h" * ADDRESS_BYTES_MAX, "port": PORT_MAX,
    "http": "u" * ADDRESS_BYTES_MAX, "id": "ab" * 16, "at": NUMBER_MAX - 1,
}  # fmt: skip


def test_configuration_with_maximum_member_count_and_field_sizes_is_decoded() -> None:
    for changed in ({key: value} for key, value in LARGEST.items()):
        assert len(decode_configuration(1, msgpack.packb([1, 0, [fields(**changed)]])).members) == 1
    members = [fields(**LARGEST | {"name": f"{n}" * NAME_BYTES_MAX}) for n in range(MEMBERS_MAX)]
    found = decode_configuration(1, msgpack.packb([1, NUMBER_MAX - 1, members]))
    assert (len(found.members), found.epoch) == (MEMBERS_MAX, NUMBER_MAX - 1)


@pytest.mark.parametrize(
    "changed",
    [
        {"name": LARGEST["name"] + "n"}, {"host": LARGEST["host"] + "h"}, {"port": PORT_MAX + 1}, {"port": -1},
        {"http": LARGEST["http"] + "u"}, {"id": "ab" * 15}, {"id": "ab" * 17}, {"at": NUMBER_MAX},
    ],
)  # fmt: skip
def test_configuration_field_beyond_limit_is_rejected(changed: dict[str, object]) -> None:
    with pytest.raises(ConfigurationDecodeError):
        decode_configuration(1, msgpack.packb([1, 0, [fields(**changed)]]))
    for epoch in (-1, NUMBER_MAX):
        with pytest.raises(ConfigurationDecodeError):
            decode_configuration(1, msgpack.packb([1, epoch, [fields()]]))


def test_half_of_voters_is_not_quorum() -> None:
    four = frozenset(["n1", "n2", "n3", "n4"])
    assert not is_majority(["n1", "n2", "n2", "n9"], four)
    assert is_majority(["n1", "n2", "n3"], four)
    assert not is_majority([], frozenset())
    assert not VoterSet("n1", four).has_quorum_with(["n2"])
    assert VoterSet("n1", four).has_quorum_with(["n2", "n4"])
    assert not VoterSet("n9", four).has_quorum_with(["n2", "n4"])


def test_config_file_with_a_newer_epoch_overrides_member_addresses_from_the_raft_log() -> None:
    places = {"n1": Member("n1", ("new", 1), "http://new"), "n9": Member("n9", ("else", 9))}
    written = Configuration(17, TWO, epoch=2)
    assert resolve_member_addresses(written, places, 2) == TWO
    moved = resolve_member_addresses(written, places, 3)
    assert [(each.raft, each.http) for each in moved] == [(("new", 1), "http://new"), (("", 0), "")]
    assert moved[0].directory == TWO[0].directory
    assert resolve_member_addresses(initial_configuration(["n1"]), places, 0) == (places["n1"],)


def test_truncated_configuration_is_rejected() -> None:
    whole = build_snapshot_payload(Configuration(17, TWO), b"")
    assert split_snapshot_payload(whole) == (Configuration(17, TWO), b"")
    for length in range(len(SNAPSHOT_MAGIC), len(whole)):
        with pytest.raises(ConfigurationDecodeError):
            split_snapshot_payload(whole[:length])
