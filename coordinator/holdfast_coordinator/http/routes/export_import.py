"""Endpoints that export and import `once` records, and manage moves and the verification periods that follow a loss."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from aiohttp import web
from msgspec.structs import replace

from holdfast import wire
from holdfast.protocol import bodies, queries, record_calls
from holdfast.protocol.problems import bad_request
from holdfast.protocol.views import (
    ImportedView,
    MoveView,
    PeriodsView,
    RecordPageView,
    VerificationChangedView,
)
from holdfast.table.formats.codec import encode_operation
from holdfast.table.once.import_rules import WITH_RECORD, read_portable_record
from holdfast.table.outcomes import Imported, MoveInForce, VerificationChanged
from holdfast.table.queries.scanning import KeyPageScan
from holdfast.table.redis.redis_keys import DATABASE_PREFIX
from holdfast_coordinator.access import Identity, Right
from holdfast_coordinator.http.auth.audit import qualify_operator_name
from holdfast_coordinator.http.auth.authentication import get_audit_fields, get_identity
from holdfast_coordinator.http.auth.rights import authorize, find_readable_prefixes
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    fit_page,
    parse_consistency,
    parse_query,
    read_body_rejecting_query,
)

if TYPE_CHECKING:
    from holdfast.table.machine import Machine
    from holdfast.table.once.verification import Periods

IMPORT_BYTES_MAX: Final = 2 * wire.BODY_BYTES_MAX
"""The largest encoded import. It must fit a log entry, however high `body_bytes_max` is set."""

_decode_verification: Final = bodies.Decoder(bodies.SetVerificationBody).decode
_decode_read: Final = bodies.Decoder(bodies.ReadRecordsBody).decode
_decode_import: Final = bodies.Decoder(bodies.ImportRecordsBody).decode
_decode_move: Final = bodies.Decoder(bodies.ChangeMoveBody).decode


class RecordHandlers:
    """HTTP handlers that show and change verification periods and the state of a move, and that export and import records."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for verification periods, records and moves."""
        return [
            web.get("/v1/verification", self.list_periods),
            define_post_route("/v1/verification", self.set_verification),
            define_post_route("/v1/records/read", self.read_records),
            define_post_route("/v1/records/import", self.import_records),
            web.get("/v1/move", self.read_move),
            define_post_route("/v1/move", self.change_move),
        ]

    async def list_periods(self, request: web.Request) -> web.Response:
        """List the verification periods (times of possible record loss) that cover any key which the client may read."""
        consistency = parse_consistency(request)
        identity = get_identity(request)

        def read_table(machine: Machine) -> PeriodsView:
            periods = _select_periods(machine.state.periods, identity)
            return record_calls.build_periods_view(periods, machine.cluster_time_ms)

        return await self._context.respond_with_table_read(request, consistency, read_table)

    async def set_verification(self, request: web.Request) -> web.Response:
        """Start or end a verification period, in which missing `once` records are not trusted, at an operator's request."""
        identity = get_identity(request)
        body = await read_body_rejecting_query(request, _decode_verification)
        operation = record_calls.parse_verification_request(body)
        get_audit_fields(request).update(
            operator=operation.operator,
            reason=operation.reason,
            action=operation.action,
            prefix=operation.prefix,
            duration_ms=operation.duration_ms,
        )
        authorize(identity, "POST /v1/verification", (operation.prefix,))
        operation = replace(operation, operator=qualify_operator_name(identity, operation.operator))
        await self._context.submit(identity, operation, VerificationChanged)
        return build_response(request, VerificationChangedView(changed=True))

    async def read_records(self, request: web.Request) -> web.Response:
        """Respond with one page of `once` records, for export to another store."""
        body = await read_body_rejecting_query(request, _decode_read)
        read = record_calls.parse_records_request(body)
        get_audit_fields(request).update(prefix=read.prefix)
        limit, list_limit_max = read.limit, self._context.limits.list_limit_max
        if list_limit_max < wire.LIST_LIMIT_MAX:
            limit = min(limit, list_limit_max)  # a short page is valid, so an export needs no retry

        def page(machine: Machine, scan: KeyPageScan) -> RecordPageView:
            found = (read_portable_record(machine.state, key) for key in scan.keys)
            records = fit_page(each for each in found if each is not None)
            is_cut = 0 < len(records) < len(scan.keys)
            following = records[-1].key if is_cut else scan.following
            return RecordPageView(records, following, machine.last_token)

        scan = KeyPageScan(WITH_RECORD, (read.prefix,), read.after, limit)
        view = await self._context.scan_in_slices(scan, "linearizable", page)
        get_audit_fields(request).update(records=len(view.records), floor=view.floor)
        return build_response(request, view)

    async def import_records(self, request: web.Request) -> web.Response:
        """Import one batch of `once` records that were exported from another store."""
        identity = get_identity(request)
        body = await read_body_rejecting_query(request, _decode_import)
        operation = record_calls.parse_import_request(body)
        get_audit_fields(request).update(
            operator=operation.operator,
            prefix=operation.prefix,
            records=len(operation.records),
            floor=operation.floor,
        )
        if (size := len(encode_operation(operation))) > IMPORT_BYTES_MAX:
            detail = f"take {size} bytes, and the limit is {IMPORT_BYTES_MAX}; send fewer at a time"
            raise bad_request("records", detail)
        operation = replace(operation, operator=qualify_operator_name(identity, operation.operator))
        imported = await self._context.submit(identity, operation, Imported)
        view = ImportedView(list(imported.outcomes), imported.floor)
        return build_response(request, view)

    async def read_move(self, request: web.Request) -> web.Response:
        """Respond with the state of the cluster's latest move."""
        parse_query(request, queries.NO_PARAMETERS)
        machine = await self._context.wait_for_linearizable_read()
        return build_response(request, MoveView(machine.state.move))

    async def change_move(self, request: web.Request) -> web.Response:
        """Change the state of the cluster's move if it is the expected one, which may set or lift the seal."""
        body = await read_body_rejecting_query(request, _decode_move)
        operation = record_calls.parse_move_request(body)
        new, audited = operation.new, get_audit_fields(request)
        audited.update(operator=new.operator, move=new.id, stage=new.stage, other=new.other)
        in_force = await self._context.submit(get_identity(request), operation, MoveInForce)
        audited.update(is_in_force=in_force.move == new)
        return build_response(request, MoveView(in_force.move))


_DATABASE: Final = re.compile(rf"{DATABASE_PREFIX}[1-9][0-9]*")


def _select_periods(periods: Periods, identity: Identity) -> Periods:
    """Return the entries of `periods` that cover keys which `identity` may read."""
    databases = {found[0] for each in periods if (found := _DATABASE.match(each))}
    if any(each and DATABASE_PREFIX.startswith(each) for each in periods):
        databases.add(f"{DATABASE_PREFIX}1")  # it stands for all databases
    readable = identity.permitted_prefixes(Right.READ, "")
    for database in databases:
        readable += find_readable_prefixes(identity, f"{database}/")
    nearest = {max(filter(each.startswith, periods), key=len, default=None) for each in readable}
    return {
        prefix: period
        for prefix, period in periods.items()
        if prefix in nearest or (identity.can_access(Right.READ, prefix))
    }
