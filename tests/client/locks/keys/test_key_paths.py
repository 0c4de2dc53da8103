"""Tests that a dotted name reads the items of a mapping, and still reads every attribute that gives a key."""

from collections import UserDict, defaultdict
from types import MappingProxyType, SimpleNamespace

import pytest

import holdfast
from holdfast.locks.keys.key_templates import KeyTemplates


class Event(dict):
    id = "attribute"


def render(template, event):
    return KeyTemplates(lambda event: None, template)((event,), {})[0]


@pytest.mark.parametrize("mapping", [dict, MappingProxyType, UserDict])
def test_dotted_name_reads_any_mix_of_items_and_attributes(mapping):
    event = mapping({"body": SimpleNamespace(order=mapping({"items": {"id": 7}}))})
    assert render("{event.body.order.items.id}", event) == "7"


@pytest.mark.parametrize("name", ["items", "keys", "values", "get", "copy", "fromkeys"])
def test_method_of_a_dict_hides_no_item(name):
    assert render(f"{{event.{name}}}", {name: 7}) == "7"
    with pytest.raises(ValueError, match=f"event has no item '{name}'"):
        render(f"{{event.{name}}}", {})


def test_attribute_that_gives_a_key_wins_over_the_item():
    assert render("{event.id}", Event(id="item")) == "attribute"
    event = UserDict(items=7)
    assert render("{event.items}", event) == str(event.items)


@pytest.mark.parametrize("caught", [ValueError, AttributeError])
def test_missing_item_is_named_and_not_created(caught):
    event = {"data": defaultdict(int)}
    with pytest.raises(caught, match=r"event\.data\.id .* event\.data has no item 'id'"):
        render("{event.data.id}", event)
    assert event == {"data": {}}


def test_item_is_checked_like_an_argument():
    with pytest.raises(ValueError, match=r"event\.id is None"):
        render("{event.id}", {"id": None})


def test_once_reads_items_in_its_key_lock_and_payload_and_reconciles_them(holdfast_cluster):
    hf, held = holdfast_cluster.connect_sync(), []

    @hf.once(
        "events/{event.id}",
        lock="customers/{event.data.customer}",
        payload="event.data.amount",
        keep=True,
        recover=lambda event: event["data"]["amount"],
        verify=False,
    )
    def handle(event: dict) -> int:
        held.extend(holdfast.current_grant().keys)
        raise ConnectionError

    event = {"id": "e1", "data": {"customer": 7, "amount": 10}}
    with pytest.raises(ConnectionError):
        handle(event)
    assert held == ["events/e1", "customers/7"]
    assert [each.outcome for each in hf.reconcile(handle, older_than=0).keys] == ["settled"]
    assert handle(event | {"delivery": 2}) == 10
    with pytest.raises(holdfast.PayloadMismatch):
        handle(event | {"data": {"customer": 7, "amount": 11}})
