"""The asynchronous lock object and the `locked` function for `transaction=`. They add the steps of `keeping.py` to a plain lock."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from holdfast.errors import NotAcquired
from holdfast.locks import tracing
from holdfast.locks.acquiring.decorator import LockedFunction, warn_if_in_doubt
from holdfast.locks.acquiring.flows import Acquire, run_flow
from holdfast.locks.keys.templated_keys import attach_template
from holdfast.locks.lock import Lock, LockEntry
from holdfast.locks.options import SkippableOptions
from holdfast.locks.transactions import keeping
from holdfast.locks.transactions.frameworks import is_in_transaction, load_frameworks
from holdfast.runtime.functions import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.locks.acquiring.flows import Call, Flow
    from holdfast.locks.grant import Grant
    from holdfast.locks.keys.key_templates import KeyTemplates
    from holdfast.locks.options import LockOptions


class TransactionLock[G: Grant](Lock[G]):
    """An asynchronous lock that lasts until its block and its database transaction have ended."""

    async def __aenter__(
        self,
        entry: LockEntry | None = None,
        options: LockOptions | None = None,
    ) -> G:
        self._is_used = True
        entry = entry or self._begin_block()
        if self._options.transaction is True:
            await keeping.refuse_django_transaction()
        client = cast("keeping.KeepingClient", self._client)
        block = keeping.KeepingBlock(client, options or self._options, is_async=True)
        options = await run_flow(block.prepare(self._keys), self._client)
        grant = await super().__aenter__(entry, options)
        try:
            block.begin(entry.hold, entry)
        except BaseException as error:
            await super().__aexit__(type(error), error, None, entry)
            raise
        return grant

    async def __aexit__(
        self,
        exc_type: object,
        exc: BaseException | None,
        tb: object,
        entry: LockEntry | None = None,
    ) -> None:
        entry = entry or self._find_entry(asyncio.current_task)
        try:
            if entry is not None:
                await run_flow(keeping.release_lenders(entry.hold, entry), self._client)
        except BaseException as error:  # such as the cancellation that reports a lost lock
            await super().__aexit__(type(error), error, None, entry)
            raise
        await super().__aexit__(exc_type, exc, tb, entry)


class TransactionFunction(LockedFunction):
    """A `locked` function whose lock lasts until the call and its database transaction have ended."""

    def __init__(
        self,
        client: keeping.KeepingClient,
        function: Callable[..., object],
        keys_for: KeyTemplates,
        options: LockOptions,
        *,
        is_async: bool,
    ) -> None:
        """Check `transaction=`, and raise `TypeError` or `ValueError` if it is unusable."""
        super().__init__(keys_for, options)
        self._client = client
        self._is_async = is_async
        given = options.transaction
        if isinstance(given, str):
            parameters = signature_of(function).parameters
            if given not in parameters:
                raise ValueError(
                    f"transaction names {given!r}, which is not an argument; choose from: {', '.join(parameters)}"
                )
        elif given is not True and not callable(given):
            keeping.watch_session(given, is_async=is_async)

    def bind(
        self, args: tuple[object, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[str, ...], LockOptions]:
        """Return the keys and the options of one call's lock, with the session in place of the name of its argument."""
        arguments = self._keys_for.bind_arguments(args, kwargs)
        options = self._options
        if isinstance(options.transaction, str):
            options = replace(options, transaction=arguments[options.transaction])
        elif options.transaction is True:
            _refuse_unnamed_session(arguments)
        keys = self._keys_for.render_with_twins(arguments)
        if tracing.recorder is not None:
            keys = attach_template(keys, self.template_source)
        return keys, options

    def call(self, body: Call) -> Flow:
        """Yield the steps that run the function under its lock. Return the function's result, or None if the call is skipped."""
        keys, options = self.bind(body.args, body.kwargs)
        if not options.has_transaction:  # the caller has passed no session
            return (yield from super().call(body))
        block = keeping.KeepingBlock(self._client, options, is_async=self._is_async)
        borrowing = yield from block.prepare(keys)
        try:
            hold = yield Acquire(keys, borrowing)
        except NotAcquired as error:
            if type(options) is not SkippableOptions:
                raise
            warn_if_in_doubt(error)
            return None
        user = hold.list_running_users()[-1]
        block.begin(hold, user)
        result = yield body
        yield from keeping.release_lenders(hold, user)
        return result


def _refuse_unnamed_session(arguments: dict[str, Any]) -> None:
    """Raise `Unsuitable` if the only transaction in sight is one of SQLAlchemy, which `transaction=True` does not watch."""
    django = load_frameworks().django
    for name, value in arguments.items():
        if is_in_transaction(value) and not (django and django.is_in_atomic_block()):
            keeping.refuse_unobservable(
                f"the argument {name!r} is in a transaction of SQLAlchemy; write transaction={name!r}"
            )
