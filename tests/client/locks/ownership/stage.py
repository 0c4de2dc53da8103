"""The surroundings of one program: a store, the client under test, its actors, and an observer in another client."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import holdfast
from holdfast.testing import Cluster
from kit.waiting import WITHIN_SECONDS, block_until

from .actors import Cast, Host

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TTL_SECONDS: Final = 300
"""No lease ends by itself while a program runs."""
WAIT_SECONDS: Final = 3_000
"""A finite wait that no program outlasts."""
BACKGROUND_SECONDS_MAX: Final = 10
"""How long a real store may take over a release that the client sends in the background."""

_program_numbers: Final = itertools.count(1)


class SimulatedStore:
    """The cluster of `holdfast.testing`, on which time passes only when a program says so."""

    def __init__(self) -> None:
        self._cluster = Cluster()
        self.connect = self._cluster.connect
        self.connect_sync = self._cluster.connect_sync

    def let_client_renew(self) -> bool:
        """Let the client learn of its losses, and return True."""
        self._cluster.advance_sync(TTL_SECONDS / 2)
        return True

    def expire(self, grant: holdfast.Grant) -> bool:
        """End the session of `grant`, and return True."""
        self._cluster.expire(grant)
        return True

    def comes_true(self, condition: Callable[[], bool]) -> bool:
        """Return whether `condition` holds once the client has finished its work in the background."""
        if condition():
            return True
        self._cluster.advance_sync(0)
        return condition()


class RealStore:
    """A store at an address. A test cannot move its time, so the client notices a loss only through its own calls."""

    def __init__(self, address: str) -> None:
        self._address = address

    def connect(self, **options: Any) -> holdfast.AsyncClient:
        return holdfast.connect(self._address, **options)

    def connect_sync(self, **options: Any) -> holdfast.Client:
        return holdfast.connect_sync(self._address, **options)

    def let_client_renew(self) -> bool:
        return False

    def expire(self, grant: holdfast.Grant) -> bool:
        return False

    def comes_true(self, condition: Callable[[], bool]) -> bool:
        try:
            return block_until(condition, seconds_max=BACKGROUND_SECONDS_MAX)
        except TimeoutError:
            return False


Store = SimulatedStore | RealStore


class Stage:
    """What a program runs on, and the transcript of what it has done."""

    def __init__(self, store: Store, host: Host, reached: Counter[object]) -> None:
        self.store = store
        self.cast = Cast(host)
        connect = store.connect if host is Host.TASKS else store.connect_sync
        self.client: Any = connect(ttl=TTL_SECONDS)
        self.observer = store.connect_sync(ttl=TTL_SECONDS)
        self.reached = reached
        """How often the programs have reached each state of interest."""
        self.transcript: list[str] = []
        self._prefix = f"program-{next(_program_numbers)}"

    def build_key(self, name: str) -> str:
        """Return the key that the program calls `name`."""
        return f"{self._prefix}/{name}"

    def read_lock(self, name: str) -> holdfast.LockInfo:
        return self.observer.read_lock(self.build_key(name))

    def read_tokens(self, name: str) -> set[int]:
        return {holder.token for holder in self.read_lock(name).holders}

    def note_step(self, text: str) -> None:
        self.transcript.append(text)

    def note_result(self, text: str) -> None:
        self.transcript[-1] += f"  -> {text}"

    def close(self) -> None:
        """Close the clients first, which ends the calls that still wait."""
        if isinstance(self.client, holdfast.AsyncClient):
            self.cast.start("closer", self.client.aclose).result(WITHIN_SECONDS)
        else:
            self.client.close()
        self.observer.close()
        self.cast.close()


@contextmanager
def open_stage(store: Store, host: Host, reached: Counter[object]) -> Iterator[Stage]:
    """Yield a stage, and add its transcript to any error."""
    stage = Stage(store, host, reached)
    try:
        yield stage
    except Exception as error:
        error.add_note("\n    ".join([f"The program, with {host.value}:", *stage.transcript]))
        raise
    finally:
        stage.close()
