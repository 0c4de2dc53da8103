"""A checker that compares the replies and writes of Holdfast's Redis-compatible API with a sequential model of Redis.

The Raft log gives the order of the writes, so no search is needed. Running the requests of one log entry on the model must produce
exactly the change that the entry made. Every other request must write nothing, and its reply must match the state at some log
position between its call and its reply.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast_jepsen.model.redis_commands import Failure, Keyspace, Refusal, resolve_key

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast_jepsen.history.redis_requests import Observation, Request

NO_EFFECT: Final = Failure("LOADING")
UNKNOWN: Final = Failure("UNKNOWN")
LIMIT_REACHED: Final = Failure("LIMIT")


class _State(NamedTuple):
    """The checker's view of the Redis keys at one log position.

    Attributes:
        observed: The leader's keys at that position.
        everywhere: The locks that are visible in every Redis database, because they predate the separation of the databases.
        changed_at: The log position of each key's last change.
    """

    observed: Observation
    everywhere: frozenset[str]
    changed_at: dict[str, int]


def check(requests: Sequence[Request], observations: Sequence[Observation]) -> str | None:
    """Check Redis requests against the sequential model, and return the first violation message, or None.

    `observations` holds the state of the lock table before the first log entry, and then its state after each entry.
    """
    return next(_Checker(requests, observations).find_violations(), None)


class _Checker:
    """Replays a history of Redis requests on the sequential model, entry by entry, to find replies and writes that differ."""

    def __init__(self, requests: Sequence[Request], observations: Sequence[Observation]) -> None:
        self._requests, self._observations = requests, observations
        self._states = [_State(observations[0], frozenset(), {})]

    def find_violations(self) -> Iterator[str]:
        groups: dict[int, list[Request]] = defaultdict(list)
        for request in self._requests:
            if request.returned is None:
                yield f"{request} was never answered"
            elif request.proposal and request.reply != NO_EFFECT:
                groups[request.proposal.position].append(request)
        for position in range(1, len(self._observations)):
            yield from self._replay_entry(position, groups[position])
        earliest: dict[int, int] = defaultdict(int)
        for request in self._requests:
            if request.reply in (NO_EFFECT, UNKNOWN):
                continue
            found = self._find_position(request, earliest[request.connection])
            if found is None:
                yield f"no position from {request.called} to {request.returned} explains {request}"
            else:
                earliest[request.connection] = found

    def _replay_entry(self, position: int, group: list[Request]) -> Iterator[str]:
        (before, everywhere, changed_at), after = self._states[-1], self._observations[position]
        changed = {
            key for key in before.keys | after.keys if before.keys.get(key) != after.keys.get(key)
        }
        if after.is_transaction:
            written = self._explain_writes(position, group)
            if written is None:
                requests = " and ".join(map(str, group)) or "no request"
                yield f"entry {position} turns {before.keys} into {after.keys}, for {requests}"
            changed |= written or set()
        if after.epoch != before.epoch:
            everywhere = frozenset(after.keys)
            if any("/" in key for key in after.keys):
                yield f"entry {position} switches the databases although it leaves {after.keys}"
        changed_at = changed_at | dict.fromkeys(changed, position)
        self._states.append(_State(after, everywhere & frozenset(after.keys), changed_at))

    def _explain_writes(self, position: int, group: list[Request]) -> set[str] | None:
        """Run the requests of the log entry at `position` on the model, and return the keys that they write.

        Return None if the model's replies or resulting keys differ from the recorded ones.
        """
        before, after = self._observations[position - 1 : position + 1]
        keys = {
            name: key._replace(token=None) if (key.token or 0) > before.last_token else key
            for name, key in after.keys.items()
        }
        for read_ms in self._list_times(group[0].called, position) if group else ():
            keyspace = self._open(position - 1, group[0], read_ms)
            replies = [self._run(each, keyspace, position - 1) for each in group]
            pairs = zip(group, replies, strict=True)
            if keyspace.keys == keys and all(
                each.reply in (UNKNOWN, reply) for each, reply in pairs
            ):
                return keyspace.written
        return None

    def _find_position(self, request: Request, earliest: int) -> int | None:
        """Return the first log position, from `earliest` on, at which a request's reply is valid, or None if there is none."""
        position = request.proposal.position if request.proposal else 0
        if self._observations[position].is_transaction:
            return position if position >= earliest else None
        if request.commands[0][0] == "WATCH":
            return max(earliest, request.called, request.replica) if request.reply == "OK" else None
        if request.reply == LIMIT_REACHED:
            return position if self._exceeds_limit(request, position) else None
        for position in range(max(earliest, request.called), (request.returned or 0) + 1):
            keyspace = self._open(position, request, self._observations[position].now_ms)
            if self._run(request, keyspace, position) == request.reply and not keyspace.written:
                return position
        return None

    def _exceeds_limit(self, request: Request, position: int) -> bool:
        """Return whether running only this request at a log position would raise the number of Redis keys above the limit."""
        observed = self._observations[position]
        for read_ms in self._list_times(request.called, position):
            keyspace = self._open(position, request, read_ms)
            self._run(request, keyspace, position)
            before, after = (
                sum(key.kind != "foreign" for key in keys.values())
                for keys in (observed.keys, keyspace.keys)
            )
            if after > max(before, observed.keys_max):
                return True
        return False

    def _list_times(self, called: int, position: int) -> list[int]:
        """Return the cluster times from log position `called` to `position`. A command may have read a TTL at any of them."""
        return sorted({each.now_ms for each in self._observations[called : position + 1]})

    def _open(self, position: int, request: Request, read_ms: int) -> Keyspace:
        observed, everywhere, _ = self._states[position]
        return Keyspace(observed, everywhere, request.database, read_ms)

    def _run(self, request: Request, keyspace: Keyspace, position: int) -> Any:
        """Return the model's reply to a request, and leave its writes in `keyspace`."""
        if any(self._has_changed(each, keyspace, position) for each in request.watches or ()):
            return None
        keys, written = dict(keyspace.keys), set(keyspace.written)
        try:
            replies = [keyspace.run(words) for words in request.commands]
        except Refusal:
            keyspace.keys, keyspace.written = keys, written
            return Failure("REFUSED" if request.watches is None else "EXECABORT")
        return replies[0] if request.watches is None else replies

    def _has_changed(self, watch: Request, keyspace: Keyspace, position: int) -> bool:
        """Return whether `watch` aborts its MULTI block, because a watched key or the database layout has changed."""
        if watch.reply != "OK":
            return False
        since = max(watch.called, watch.replica)
        then, now = self._states[since], self._states[position]
        epoch = then.observed.epoch
        keys = [
            resolve_key(n, watch.database, epoch, then.everywhere) for n in watch.commands[0][1:]
        ]
        return epoch != now.observed.epoch or any(
            now.changed_at.get(key, 0) > since or key in keyspace.written for key in keys
        )
