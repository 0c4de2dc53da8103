"""Reports the seal of a move, for `holdfast status` and `holdfast doctor`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import asdict

from holdfast.errors import HoldfastError, Refused, Unsuitable
from holdfast.monitoring.health.finding import Finding
from holdfast.table.portable import MoveState, describe_seal
from holdfast.wire import Code

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient

CHECK: Final = "seal"
UNFINISHED_ADVICE: Final = (
    "if `holdfast move` has stopped, run it again, or call the move off with `holdfast unseal`"
)
FINISHED_ADVICE: Final = "retire this store once the other one grants and no worker uses this one"


class SealReport(NamedTuple):
    """The state of a store's move if it is known, and a finding if the store is sealed or may be."""

    move: MoveState | None = None
    findings: tuple[Finding, ...] = ()

    def to_json(self) -> dict[str, object] | None:
        """Convert the state of the move to the value that `--json` prints."""
        return None if self.move is None else asdict(self.move) | {"is_sealed": self.move.is_sealed}


async def check_seal(client: AsyncClient) -> SealReport:
    """Read whether a store is sealed. A seal never ends by itself, so it is a critical problem."""
    try:
        move = await client.read_move()
    except Unsuitable:  # Redis takes part in no move
        return SealReport()
    except HoldfastError as error:
        if isinstance(error, Refused) and error.code == Code.NOT_FOUND:
            return SealReport()  # a cluster cannot be sealed before all its nodes know moves
        seen = f"it is unknown whether the store is sealed: {error}"
        return SealReport(None, (Finding(CHECK, "warning", (), seen, "retry"),))
    if move is None or not move.is_sealed:
        return SealReport(move)
    advice = FINISHED_ADVICE if move.stage == "left" else UNFINISHED_ADVICE
    return SealReport(move, (Finding(CHECK, "bad", (), describe_seal(move), advice),))
