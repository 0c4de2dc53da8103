"""The combinations of a usage, a host, an event and a store, the rules that leave some out, and the sample for the gate."""

import itertools
from typing import NamedTuple

from .events import EVENTS
from .hosts import HOSTS
from .usages import USAGES

USAGE_BY_OTHER_STORE = {"redis": "block", "sqlite": "once"}
"""The usages differ above the store, so each store other than a cluster runs only one."""
STORES = ("cluster", *USAGE_BY_OTHER_STORE)


class Case(NamedTuple):
    usage: str
    host: str
    event: str
    store: str

    @property
    def name(self):
        return "-".join(self)


def find_reason_to_omit(case):
    """Return why a combination is not in the matrix, or None if it is."""
    usage, host, event = USAGES[case.usage], HOSTS[case.host], EVENTS[case.event]
    if event.interrupts and not host.runner.can_interrupt:
        return "nothing can interrupt the thread of a pool"
    if event.needs_lock and not usage.takes_lock:
        return "an observer neither requests nor holds a lock"
    if host.declares_late and not usage.is_declared:
        return "the program declares no function"
    if case.store == "cluster":
        return None
    if case.usage != USAGE_BY_OTHER_STORE[case.store]:
        return "another usage stands for this one on this store"
    if case.event in ("quorum_loss", "forced_release"):
        return "only a cluster has a quorum and `force_release`"
    if case.event == "short_outage" and case.store == "sqlite":
        return "a file has no connection to cut"
    return None


def list_pairs(case):
    """Return the pairs of a case that the sample must cover.

    Each store, event and usage meets both clients, the asynchronous and the blocking one.
    Each host meets an event that disturbs it.
    """
    is_async = HOSTS[case.host].runner.is_async
    if case.event == "quorum_loss":  # it takes seconds, so only each kind of usage meets it
        return {(case.event, (is_async, USAGES[case.usage].takes_lock))}
    if case.store != "cluster":
        return {(case.store, is_async)}
    pairs = {(case.event, is_async), (case.usage, is_async)}
    return pairs if case.event == "no_event" else {*pairs, (case.host, "disturbed")}


def choose_sample(cases):
    """Choose few cases that cover all pairs, by always taking the case that adds the most."""
    pairs_by_case = {case: list_pairs(case) for case in cases}
    missing = set().union(*pairs_by_case.values())
    sample = []
    while missing:
        best = max(cases, key=lambda case: len(pairs_by_case[case] & missing))
        sample.append(best)
        missing -= pairs_by_case[best]
    return sample


COMBINATIONS = [Case(*each) for each in itertools.product(USAGES, HOSTS, EVENTS, STORES)]
CASES = [case for case in COMBINATIONS if find_reason_to_omit(case) is None]
SAMPLE = choose_sample(CASES)
