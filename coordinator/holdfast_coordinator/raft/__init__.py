"""The replicated log: Raft, built on pysyncobj 0.3.17.

The numbers D1 to D37 in this package refer to pysyncobj's deviations from Raft, listed in docs/internals/engine.md. The
host is the application that uses the log (`ports.Host`).
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_coordinator.raft.engine import Engine
    from holdfast_coordinator.raft.engine_config import EngineConfig
    from holdfast_coordinator.raft.engine_stats import EngineStats
    from holdfast_coordinator.raft.errors import EngineFailure
    from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig

__all__ = ["CompactionConfig", "Engine", "EngineConfig", "EngineFailure", "EngineStats"]

_MODULE_BY_NAME = {
    "CompactionConfig": "snapshot.compaction",
    "Engine": "engine",
    "EngineConfig": "engine_config",
    "EngineFailure": "errors",
    "EngineStats": "engine_stats",
}
"""The module of each exported name. Imports are lazy, because the snapshot subprocess needs this package but not the engine."""


def __getattr__(name: str) -> object:
    if name in _MODULE_BY_NAME:
        return getattr(importlib.import_module(f"{__name__}.{_MODULE_BY_NAME[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
