"""The history of a run: each client request, its response, and their times."""

from holdfast_jepsen.history.history import Belief, History, Lease, ObservedHolder, Operation
from holdfast_jepsen.history.violations import Violation

__all__ = ["Belief", "History", "Lease", "ObservedHolder", "Operation", "Violation"]
