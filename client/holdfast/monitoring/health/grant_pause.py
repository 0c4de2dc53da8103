"""Reports the pause of a SQL or Redis store's grants (`stores/pauses.py`), for `holdfast status` and `holdfast doctor`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.monitoring.health.finding import Finding

if TYPE_CHECKING:
    from holdfast.results.locks import GrantPause

CHECK: Final = "pause"
LOSS_ADVICE: Final = (
    "wait; any live holders put their locks back now, and grants resume by themselves"
)
FIRST_START_ADVICE: Final = "wait; if the store had locks before, their holders report that now"


def build_finding(pause: GrantPause) -> Finding:
    """Describe a running pause. It ends by itself, so it is only a warning."""
    paused = f"grants are paused for another {pause.remaining:.1f} s"
    if not pause.is_after_loss:
        return Finding(CHECK, "warning", (), f"{paused}: {pause.reason}", FIRST_START_ADVICE)
    seen = f"{paused}, because the store may have lost writes: {pause.reason}"
    return Finding(CHECK, "warning", (), seen, LOSS_ADVICE)


def pause_to_json(pause: GrantPause | None) -> dict[str, object] | None:
    """Convert a pause, if one is running, to the value that `--json` prints."""
    if pause is None:
        return None
    return {
        "remaining_seconds": pause.remaining,
        "reason": pause.reason,
        "is_after_loss": pause.is_after_loss,
    }
