"""The `holdfast resolve` command, which reopens done, in-doubt or delayed keys, or marks their work as done or declined."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import click

import holdfast
from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.arguments import INPUT_FILE, SecondsRange
from holdfast.cli.closed_keys import decisions
from holdfast.cli.closed_keys.batch_resolution import awaits_booking
from holdfast.cli.closed_keys.resolve_file import FileRequest, list_risks, resolve_file
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.formatting import format_closed_key_reason, format_result
from holdfast.cli.options import json_option, operator_option, reason_option
from holdfast.cli.output import (
    fail,
    has_terminal,
    print_json,
    print_line,
    print_notice,
    print_warning,
)
from holdfast.payments.description import describe_payment, summarize_payment
from holdfast.runtime.text.spelling import strip_invisible
from holdfast.table.operations import Resolve
from holdfast.table.rules.validation import check_operator_request


class TokenType(click.IntRange):
    """A click type for a fencing token. It accepts `17`, and also `t17` as printed by `holdfast closed --csv`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the token, or raise a usage error."""
        value = value.removeprefix("t") if isinstance(value, str) else value
        return super().convert(value, param, ctx)


@dataclass(frozen=True, slots=True)
class _KeyRequest:
    """The parsed arguments of `holdfast resolve KEY`. `result` is the text to store, also for a decline, or None to reopen."""

    key: str
    token: int
    result: str | None
    new_idempotency_key: bool
    retain: float | None
    reason: str
    operator: str
    endpoints: str
    is_confirmed: bool
    as_json: bool


@click.command(short_help="Reopen closed keys, or mark their work as done.")
@click.argument("key", required=False)
@click.option(
    "--token",
    type=TokenType(1),
    help="Token of the hold that closed KEY (see `holdfast show KEY`); protects newer holds from being changed. Required with KEY.",
)
@click.option(
    "--result",
    metavar="TEXT",
    help="Mark the work as done with this result. For a `once` key, give the return value as JSON (null for None). With "
    "--from: the result of `done` rows that have none.",
)
@click.option(
    "--declined",
    metavar="CLASS",
    help="Mark the work as declined with this error class from the function's final=. With --from: the class of `declined` "
    "rows that have none.",
)
@click.option(
    "--new-idempotency-key",
    is_flag=True,
    help="Reopen KEY under a new idempotency key, so that the provider does not replay its old response.",
)
@click.option(
    "--retain",
    type=SecondsRange(wire.RETAIN_MS_MIN / 1000, wire.RETAIN_MS_MAX / 1000),
    metavar="SEC",
    help="How long a result is kept (30 days by default). After that, the work can run again.",
)
@click.option(
    "--from",
    "file",
    type=INPUT_FILE,
    help="Apply the decisions in a list from `holdfast closed --xlsx` or `--csv`, instead of resolving KEY. "
    "A CSV file may be separated by commas, semicolons, tabs or |, and may have titles above its header.",
)
@click.option(
    "--text",
    "is_text",
    is_flag=True,
    help="With --from: results are plain text, not JSON; for a function that returns str.",
)
@click.option(
    "--result-field",
    metavar="NAME",
    help='With --from: store a result such as ch_1 as {"NAME": "ch_1"}.',
)
@click.option(
    "--encoding",
    metavar="NAME",
    help="With --from: the encoding of a CSV file that is not UTF-8, such as cp1252 or utf-16.",
)
@click.option("--dry-run", is_flag=True, help="With --from: show the preview, and change nothing.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@reason_option
@operator_option
@endpoints_option
@json_option
def resolve(
    key: str | None,
    token: int | None,
    result: str | None,
    declined: str | None,
    new_idempotency_key: bool,
    retain: float | None,
    file: Path | None,
    is_text: bool,
    result_field: str | None,
    encoding: str | None,
    dry_run: bool,
    yes: bool,
    reason: str,
    operator: str,
    endpoints: str,
    as_json: bool,
) -> None:
    """Reopen KEY, or mark its work as done or declined, after a holder left it in doubt, pending, delayed or done.

    First check whether the holder with that --token did its work.

    If it did not, omit --result: KEY is reopened, and the next request RUNS THE WORK AGAIN, unless its lookup finds the work.
    It does so under its old idempotency key unless you pass --new-idempotency-key. After a restore, a handler without a lookup is
    refused until `holdfast verification end`.

    If it did, give --result: KEY is marked done, and requests get that result instead of running the work. This also corrects the
    result of a done key, and closes a free key whose last hold failed, expired or was forced.

    At a terminal, the command asks before it deletes or replaces a result, or reopens a pending key.

    \b
      holdfast resolve pay/1 --token 17 --reason "no charge" --operator ops
      holdfast resolve pay/1 --token 17 --reason charged --operator ops \\
        --result '{"charge": "ch_1"}'
      holdfast resolve --from doubt.xlsx --reason outage --operator ops

    For a `payment`, the result is the provider's reference (with --from, pass --text), and the handler then books it. Replacing a
    recorded outcome needs a confirmation or --yes. A second result closes the key without `book`, and so does a result for a
    finished payment; correct your books first. `--declined Reversed` records it as reversed.

    In the list of --from, the column `decision` is done, declined, reopen, reopen-new-key or empty. `result` has the result or the
    error class, and `note` is added to the reason. The command checks every row, shows a preview, and needs a confirmation or
    --yes. It skips keys that have changed since the export, never replaces a result, and is safe to repeat.

    \b
    Exit codes:
      0   the key was resolved, or every decision is in effect
      1   nothing to resolve under that token, the key has changed,
          rejected, not confirmed, or a row was skipped
      2   invalid arguments or file; nothing was changed
      69  no node responded, or an outcome is unknown; repeat the command
    """
    if result is not None and not strip_invisible(result):
        raise click.UsageError(
            "--result is blank; give the work's result (null for None), or omit it to run the work again"
        )
    declined_result = None if declined is None else _build_declined_result(declined)
    if file is not None:
        for_one_key = {"KEY": key, "--token": token, "--new-idempotency-key": new_idempotency_key}
        _refuse_options(for_one_key, "cannot be combined with --from, whose rows decide")
        options = decisions.ReadOptions(reason, result, declined, is_text, result_field, encoding)
        _check_file_options(options, operator)
        resolve_file(FileRequest(file, options, operator, retain, endpoints, yes, dry_run, as_json))
        return
    if key is None or token is None:
        raise click.UsageError("give KEY and --token, or --from FILE")
    for_file = {
        "--text": is_text,
        "--result-field": result_field,
        "--encoding": encoding,
        "--dry-run": dry_run,
    }
    _refuse_options(for_file, "needs --from")
    _check_key_options(result, declined, new_idempotency_key, retain)
    request = _KeyRequest(
        key=key,
        token=token,
        result=declined_result or result,
        new_idempotency_key=new_idempotency_key,
        retain=retain,
        reason=reason,
        operator=operator,
        endpoints=endpoints,
        is_confirmed=yes,
        as_json=as_json,
    )
    _resolve_key(request)


def _resolve_key(request: _KeyRequest) -> None:
    """Read one key, have a risky change confirmed, resolve the key as it was read, and report the outcome."""
    must_ask = not request.is_confirmed and has_terminal()
    seen, is_busy = call_client_or_exit(
        request.endpoints, lambda client: _read(client, request.key, request.token)
    )
    if is_busy:
        _fail_unresolved(request, seen)
    if seen is not None:
        _refuse_blank_reference(request.result, seen)
        if must_ask:
            _confirm_or_exit(seen, request.result, request.new_idempotency_key)
        else:
            _warn_of_loss_or_exit(request, seen)
    is_resolved = call_client_or_exit(
        request.endpoints, lambda client: _send(client, request, seen)
    )
    if not is_resolved:
        _fail_unresolved(request, seen)
    _report_resolved(request, seen)


def _refuse_blank_reference(result: str | None, seen: holdfast.Closure) -> None:
    """Raise a usage error if a payment would get a JSON string without any text as its reference."""
    if result is None or describe_payment(seen) is None:
        return
    if not strip_invisible(strip_invisible(result).strip('"')):
        raise click.UsageError("--result is blank; give the provider's reference, such as ch_1")


def _warn_of_loss_or_exit(request: _KeyRequest, seen: holdfast.Closure) -> None:
    """Warn of what resolving a payment discards. Exit instead if that is an open key's recorded outcome, and --yes is missing."""
    payment = describe_payment(seen)
    if payment is None or not payment.loss:
        return
    has_recorded_outcome = seen.doubt is not None and seen.doubt.note is not None
    if has_recorded_outcome and not request.is_confirmed:
        fail(
            f"{request.key!r} has a recorded outcome ({summarize_payment(payment)}), so nothing was changed. {payment.next_step} "
            f"{payment.loss} To resolve it, correct your books and pass --yes",
            exit_codes.FAILED,
        )
    print_warning(f"warning: {payment.loss}")


async def _send(
    client: holdfast.AsyncClient, request: _KeyRequest, seen: holdfast.Closure | None
) -> bool:
    """Ask the store to resolve the key, and return whether it did. If a record was `seen`, it must be unchanged."""
    return await client.resolve(
        request.key,
        token=request.token if seen is None else seen.token,
        recorded=None if seen is None else seen.recorded,
        reason=request.reason,
        operator=request.operator,
        result=request.result,
        retain=request.retain,
        new_idempotency_key=request.new_idempotency_key,
    )


def _fail_unresolved(request: _KeyRequest, seen: holdfast.Closure | None) -> NoReturn:
    """Explain why the key was not resolved, and exit."""
    key = request.key
    if request.as_json:
        print_json({"resolved": False})
    if seen is not None:
        now = call_client_or_exit(request.endpoints, lambda client: client.read_lock(key)).closed
        if now is not None and now.recorded != seen.recorded:
            has_outcome = now.recorded not in wire.PENDING_BY_RECORDED
            change = "recorded another outcome" if has_outcome else "changed"
            fail(
                f"{key!r} has {change} in the meantime, so nothing was changed; it is now "
                f"{format_closed_key_reason(now)}; check it with `holdfast show`",
                exit_codes.FAILED,
            )
    fail(
        f"{key!r}: nothing to resolve under token {request.token}, or a call is recovering the key; check its current state with "
        "`holdfast show`",
        exit_codes.FAILED,
    )


def _report_resolved(request: _KeyRequest, seen: holdfast.Closure | None) -> None:
    """Print the new state of a resolved key. A key that got a result is read again, because a payment stays open until booked."""
    key = request.key
    result = request.result
    is_unbooked = False
    if result is not None:
        is_unbooked = call_client_or_exit(
            request.endpoints, lambda client: _is_unbooked(client, key, result)
        )
    if request.as_json:
        print_json({"resolved": True})
    elif is_unbooked:
        print_line(
            f"{key} is decided, and stays open until the next call or `holdfast reconcile` has booked it"
        )
    else:
        outcome = _describe_outcome(result, new_idempotency_key=request.new_idempotency_key)
        print_line(f"{key} is {outcome}")
    if result is not None and not is_unbooked:
        _warn_of_stored_result(result, seen)


def _should_await_booking(seen: holdfast.Closure | None) -> bool:
    """Return whether `seen` is an unfinished payment for which no operator has given a result yet."""
    if seen is None or (doubt := seen.doubt) is None:
        return False
    if doubt.note is None:
        return doubt.has_empty_note
    return not doubt.note.startswith(wire.RESOLVED_NOTE_PREFIX)


def _warn_of_stored_result(result: str, seen: holdfast.Closure | None) -> None:
    """Warn if a key that `result` has closed should be waiting for `book` instead, or if its function may not read `result`."""
    is_payment = seen is not None and describe_payment(seen) is not None
    if _should_await_booking(seen):
        print_warning(
            "the payment is not waiting for `book`: either a worker has just booked it, or a cluster below format level 13 has "
            "closed it unbooked; check your books"
        )
    elif not is_payment and not decisions.is_json(result):
        print_warning(
            "the result is not JSON: a `once` handler can read it only if it returns str; "
            "to correct it, resolve the key again with its new token from `holdfast show`"
        )


async def _read(
    client: holdfast.AsyncClient, key: str, token: int
) -> tuple[holdfast.Closure | None, bool]:
    """Return the record that `key` has under `token`, and whether a running call may be about to leave such a record."""
    try:
        lock = await client.read_lock(key)
        closed = lock.closed
        if closed is None and lock.holders:  # only a listing shows a key that is being recovered
            closed = next(iter((await client.closures(key, limit=1)).closed), None)
    except holdfast.NotAllowed, holdfast.Unsuitable:  # the request is checked separately
        return None, False
    if closed is None or (closed.key, closed.token) != (key, token):
        return None, any(each.token == token for each in lock.holders)
    return (None, True) if closed.doubt and closed.doubt.recovering else (closed, False)


async def _is_unbooked(client: holdfast.AsyncClient, key: str, result: str) -> bool:
    try:
        return awaits_booking((await client.read_lock(key)).closed, result)
    except holdfast.HoldfastError as error:  # the key is resolved, so the command must not fail
        print_warning(f"the key could not be read again: {error}")
        return False


def _build_declined_result(name: str) -> str:
    try:
        return decisions.build_declined_result(name)
    except decisions.InvalidCell as error:
        raise click.UsageError(f"--declined: {error}") from None


def _refuse_options(values: Mapping[str, object], complaint: str) -> None:
    for name, value in values.items():
        if value is not None and value is not False:
            raise click.UsageError(f"{name} {complaint}")


def _check_key_options(
    result: str | None, declined: str | None, new_idempotency_key: bool, retain: float | None
) -> None:
    """Raise a usage error if the options of `resolve KEY` contradict each other."""
    choices = [result is not None, declined is not None, new_idempotency_key]
    if choices.count(True) > 1:
        raise click.UsageError("give only one of --result, --declined and --new-idempotency-key")
    is_reopening = result is None and declined is None
    if is_reopening and retain is not None:
        raise click.UsageError("--retain needs --result or --declined; omit it to reopen the key")


def _check_file_options(options: decisions.ReadOptions, operator: str) -> None:
    """Validate the options of `resolve --from` up front, so that a bad one raises a usage error instead of failing each row."""
    if refusal := check_operator_request(Resolve("key", 1, options.reason, operator)):
        raise click.UsageError(f"--{refusal.detail}")
    if options.is_text and options.result_field is not None:
        raise click.UsageError("--text and --result-field cannot be combined")
    if options.result is not None and not (options.is_text or decisions.is_json(options.result)):
        raise click.UsageError(
            f"--result {options.result!r} is not JSON; write null for None, or pass --text if the function returns str"
        )
    try:
        "a".encode(options.encoding or "utf-8")
    except LookupError:
        raise click.UsageError(
            f"--encoding {options.encoding!r} is unknown; give a name such as cp1250 or shift_jis"
        ) from None


def _confirm_or_exit(
    closed: holdfast.Closure, result: str | None, new_idempotency_key: bool
) -> None:
    """Ask before a change that discards an outcome or may repeat work, and exit if it is not confirmed."""
    if not (risks := list_risks(closed, result, new_idempotency_key)):
        return
    after = _describe_outcome(result, new_idempotency_key=new_idempotency_key)
    if result is not None and wire.read_error_name(result) is None:
        after = f"done: {result}"
    print_notice(f"before: {format_closed_key_reason(closed)}")
    print_notice(f"after:  {after}")
    if (payment := describe_payment(closed)) is not None:
        print_notice(f"advice: {payment.next_step}")
    for risk in risks:
        print_warning(f"warning: {risk}")
    if not click.confirm("Resolve the key?", err=True):
        fail("nothing was changed", exit_codes.FAILED)


def _describe_outcome(result: str | None, *, new_idempotency_key: bool) -> str:
    if result is None:
        renewal = ", under a new idempotency key" if new_idempotency_key else ""
        return f"open: the next request runs the work again{renewal}"
    if wire.read_error_name(result) is not None:
        return f"{format_result(result)}: requests get that error instead of running the work"
    return "done: requests get the result instead of running the work"
