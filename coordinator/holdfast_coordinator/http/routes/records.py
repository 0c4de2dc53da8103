"""Endpoints for records that may be missing: verification periods, and the export and import of records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aiohttp import web
from msgspec.structs import replace

from holdfast.protocol import bodies, transfer
from holdfast.table.outcomes import Imported, VerificationChanged
from holdfast.table.scanning import KeyPageScan
from holdfast.table.transfer_rules import WITH_RECORD, read_portable_record
from holdfast_coordinator.http.auth.audit import qualify_operator_name
from holdfast_coordinator.http.auth.authentication import get_audit_fields, get_identity
from holdfast_coordinator.http.auth.rights import authorize, get_readable_prefixes
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    fit_page,
    parse_query,
    read_body_rejecting_query,
)

if TYPE_CHECKING:
    from holdfast.table import Machine

_decode_verification: Final = bodies.Decoder(bodies.SetVerificationBody).decode
_decode_read: Final = bodies.Decoder(bodies.ReadRecordsBody).decode
_decode_import: Final = bodies.Decoder(bodies.ImportRecordsBody).decode


class RecordHandlers:
    """HTTP handlers that show and change verification periods, and that export and import records."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for verification periods and records."""
        return [
            web.get("/v1/verification", self.list_periods),
            define_post_route("/v1/verification", self.set_verification),
            define_post_route("/v1/records/read", self.read_records),
            define_post_route("/v1/records/import", self.import_records),
        ]

    async def list_periods(self, request: web.Request) -> web.Response:
        """Return the verification periods that apply to a key that the client may read."""
        parse_query(request, frozenset())
        readable = get_readable_prefixes(get_identity(request), "")
        state = (await self._context.wait_for_linearizable_read()).state
        periods = {
            prefix: period
            for prefix, period in state.periods.items()
            if any(prefix.startswith(each) or each.startswith(prefix) for each in readable)
        }
        return build_response(request, transfer.build_periods_view(periods, state.cluster_time_ms))

    async def set_verification(self, request: web.Request) -> web.Response:
        """Start or end a verification period on behalf of an operator."""
        identity = get_identity(request)
        body = await read_body_rejecting_query(request, _decode_verification)
        operation = transfer.parse_verification_request(body)
        get_audit_fields(request).update(
            operator=operation.operator,
            reason=operation.reason,
            action=operation.action,
            duration_ms=operation.duration_ms,
        )
        authorize(identity, "POST /v1/verification", (operation.prefix,))
        operation = replace(operation, operator=qualify_operator_name(identity, operation.operator))
        await self._context.submit(identity, operation, VerificationChanged)
        return build_response(request, transfer.VerificationChangedView(changed=True))

    async def read_records(self, request: web.Request) -> web.Response:
        """Return a page of an export."""
        body = await read_body_rejecting_query(request, _decode_read)
        read = transfer.parse_records_request(body)

        def page(machine: Machine, scan: KeyPageScan) -> transfer.RecordPageView:
            found = (read_portable_record(machine.state, key) for key in scan.keys)
            records = fit_page(each for each in found if each is not None)
            is_cut = 0 < len(records) < len(scan.keys)
            following = records[-1].key if is_cut else scan.following
            return transfer.RecordPageView(records, following, machine.last_token)

        scan = KeyPageScan(WITH_RECORD, (read.prefix,), read.after, read.limit)
        return build_response(
            request, await self._context.scan_in_slices(scan, "linearizable", page)
        )

    async def import_records(self, request: web.Request) -> web.Response:
        """Import one batch of records."""
        identity = get_identity(request)
        body = await read_body_rejecting_query(request, _decode_import)
        operation = transfer.parse_import_request(body)
        get_audit_fields(request).update(
            operator=operation.operator, records=len(operation.records), floor=operation.floor
        )
        operation = replace(operation, operator=qualify_operator_name(identity, operation.operator))
        imported = await self._context.submit(identity, operation, Imported)
        view = transfer.ImportedView(list(imported.outcomes), imported.floor)
        return build_response(request, view)
