"""Hypothesis strategies for the log entries that the lock table and its reference model both apply."""

from __future__ import annotations

import operator

from hypothesis import strategies as st

from holdfast.table.operations import (
    Acquire,
    Barrier,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    ForceRelease,
    Malformed,
    MarkAttempt,
    OpenSession,
    Operation,
    Release,
    RenewSession,
    Resolve,
    ResolveWithNewIdempotencyKey,
)
from holdfast_jepsen.sim.table.operations import (
    ACTS,
    CONTEXTS,
    IMPLICIT,
    KEYS,
    LEVEL_5_ACTS,
    LEVEL_8_ACTS,
    LEVEL_9_ACTS,
    MARKS,
    NONSENSE,
    RETAINED,
    SESSIONS,
    TERMS,
    VALUES,
    Aimed,
    as_attempt,
    as_extended_attempt,
    as_payment,
)

_names = st.sampled_from(SESSIONS)
_anybody = st.sampled_from(SESSIONS + IMPLICIT)
_request_ids = st.one_of(st.none(), st.integers(0, 5), st.sampled_from(("x", "y")))
_keys = st.lists(st.sampled_from(KEYS), min_size=1, max_size=3).map(tuple)
_waits = st.sampled_from((0, 0, 60, 250, 900))
_settled = st.one_of(st.none(), st.none(), st.none(), st.integers(0, 3))
_owners = st.sampled_from((None, None, "o1"))
_contexts = st.sampled_from(CONTEXTS)
_ALL_TERMS = TERMS * 4 + NONSENSE
# Drawn by index, because Hypothesis rejects a strategy whose description is very long.
_terms = st.sampled_from(range(len(_ALL_TERMS))).map(lambda index: _ALL_TERMS[index])
_tokens = st.integers(0, 12)
_values = st.sampled_from(VALUES)

_invented: st.SearchStrategy[Operation | Aimed] = st.one_of(
    st.builds(OpenSession, _names, st.sampled_from((100, 700, 700, 700)), _owners),
    st.builds(RenewSession, _anybody),
    st.builds(
        Acquire,
        _keys,
        _names,
        st.none(),
        _waits,
        _request_ids,
        _settled,
        _owners,
        _contexts,
        _terms,
    ),
    st.builds(
        Acquire,
        _keys,
        st.sampled_from(IMPLICIT),
        st.just(300),
        _waits,
        st.sampled_from((None, None, "x")),
        st.none(),
        _owners,
        _contexts,
        _terms,
    ),
    st.builds(Release, _anybody, _tokens),
    st.builds(Complete, _anybody, _tokens, _values, st.sampled_from(RETAINED)),
    st.builds(Checkpoint, _anybody, _tokens, _values, st.none() | st.integers(1, 3)),
    st.builds(
        ForceRelease,
        st.sampled_from(KEYS),
        st.one_of(st.none(), _tokens),
        st.just("hung"),
        st.just("olga"),
    ),
    st.builds(Resolve, st.sampled_from(KEYS), _tokens, st.just("seen"), st.just("olga")),
    st.builds(
        ResolveWithNewIdempotencyKey, st.sampled_from(KEYS), _tokens, _values, st.just("olga")
    ),
    st.sampled_from(MARKS).flatmap(
        lambda mark: st.builds(MarkAttempt, _anybody, _tokens, *map(st.just, mark))
    ),
    st.builds(Cancel, _anybody, st.sampled_from((0, 1, 4, "x"))),
    st.builds(CloseSession, _anybody),
    st.just(Barrier()),
    st.just(Malformed("noise")),
)
_acquires = st.builds(
    Acquire,
    _keys,
    _names,
    st.none(),
    _waits,
    _request_ids,
    st.none(),
    st.none(),
    _contexts,
    st.sampled_from(TERMS),
)
_attempts = st.builds(
    operator.call,
    st.sampled_from((as_attempt, as_extended_attempt, as_payment)),
    _acquires,
    st.integers(0, 50),
)
_aimed = st.builds(
    Aimed,
    st.sampled_from(ACTS + LEVEL_5_ACTS + LEVEL_8_ACTS + LEVEL_9_ACTS + ("set limits",) * 8),
    st.integers(0, 50),
)
_steps = st.sampled_from(("next",) * 20 + ("seen", "gap", "boot"))
sends = st.lists(
    st.tuples(
        st.sampled_from(("n1", "n2")),
        _steps,
        st.one_of(_invented, _acquires, _attempts, _aimed, _aimed),
    ),
    max_size=6,
)
