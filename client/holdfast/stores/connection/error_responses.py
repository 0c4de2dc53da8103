"""Conversion of error responses to the exceptions that the client raises."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast import errors, wire
from holdfast.protocol.decoding import decode_problem
from holdfast.protocol.key_twins import list_printed_keys
from holdfast.protocol.key_validation import describe_keys
from holdfast.results.refusals import build_acquire_error
from holdfast.runtime.durations import ms_to_seconds
from holdfast.stores.connection.transport import Response

if TYPE_CHECKING:
    from collections.abc import Mapping


_STATUS_BY_CODE: Final[Mapping[Any, int]] = wire.HTTP_STATUS


def response_from_http(
    status: int, body: Mapping[str, Any], sent_at: float, endpoint: str
) -> Response:
    """Convert an HTTP status and body to a `Response`. An error keeps its status for `Refused.status`."""
    if status < 300:
        return Response(body, sent_at, endpoint)
    code = decode_problem(body).code or f"http_{status}"
    return Response({**body, "status": status}, sent_at, endpoint, code)


def http_status_of_error(response: Response) -> int:
    """Return the value of `Refused.status` for an error response: the reported one, or the standard one for its code."""
    return decode_problem(response.body).status or _STATUS_BY_CODE.get(response.code, 0)


def error_from_response(response: Response, keys: tuple[str, ...] = ()) -> errors.HoldfastError:
    """Build the exception that corresponds to a definite error response."""
    code = response.code or ""
    if (other := build_acquire_error(code, response.body, keys)) is not None:
        return other
    body = decode_problem(response.body)
    detail = body.detail or body.title or "refused"
    message = f"{code}: {detail}"
    status = http_status_of_error(response)
    common: dict[str, Any] = {"code": code, "detail": detail, "status": status}
    if code in (wire.Code.BAD_REQUEST, wire.Code.TOO_LARGE):
        if body.field == "keys" and (twins := len(keys) - len(list_printed_keys(keys))):
            message += (
                f", because {twins} of them are also locked with their values in the plain form, as 1 for 1.0; "
                "pass plain values, or use fewer templates"
            )
        return errors.BadRequest(message, **common, field=body.field)
    if code == wire.Code.PAYLOAD_MISMATCH:
        message = (
            f"{describe_keys(keys[:1])} was first used with different arguments, and its work may have happened. If a deploy has "
            "changed the parameters, give their earlier names in renamed=, or leave the new ones out of payload=. "
            "Types count too: a provider's metadata has '5' where the call had 5. "
            "A new attempt after a decline, such as with another card, needs a new key"
        )
        return errors.PayloadMismatch(message, **common)
    if code == wire.Code.CLUSTER_REPLACED:
        return _build_missing_records_error(body.field, keys, common)
    if status in (401, 403):
        return errors.NotAllowed(message, **common)
    if code == wire.Code.LIMIT_REACHED:
        after = ms_to_seconds(body.retry_after_ms)
        return errors.LimitReached(message, **common, limit=body.limit, retry_after=after)
    if code == wire.Code.NO_LONGER_KEPT:
        first = body.first_revision or 0
        return errors.NoLongerKept(message, **common, first_revision=first)
    return errors.Refused(message, **common)


def _build_missing_records_error(
    field: str | None, keys: tuple[str, ...], common: dict[str, Any]
) -> errors.Refused:
    """Build the error for `cluster_replaced`. Three share that code, for which workers of every release requeue their messages."""
    detail = common["detail"]
    if field == wire.SEALED_FIELD:
        subject = f"{describe_keys(keys)} was not acquired: " if keys else ""
        return errors.Sealed(subject + detail, **common)
    if field == wire.RECORDS_LOST_FIELD:
        return errors.RecordsLost(f"{describe_keys(keys[:1])} was not started: {detail}", **common)
    return errors.ClusterReplaced(f"{wire.Code.CLUSTER_REPLACED}: {detail}", **common)
