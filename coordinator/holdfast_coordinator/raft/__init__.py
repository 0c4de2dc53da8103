"""The replicated log: Raft, built on pysyncobj 0.3.17.

The numbers D1 to D37 in this package refer to pysyncobj's deviations from Raft, listed in docs/internals/engine.md. The
host is the application that uses the log (`ports.Host`).
"""

from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.engine_stats import EngineStats
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig

__all__ = ["CompactionConfig", "Engine", "EngineConfig", "EngineFailure", "EngineStats"]
