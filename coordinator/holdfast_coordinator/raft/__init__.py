"""The replicated log: pysyncobj 0.3.17, shielded. The only package that may import it."""

from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.engine_stats import EngineStats
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig

__all__ = ["CompactionConfig", "Engine", "EngineConfig", "EngineFailure", "EngineStats"]
