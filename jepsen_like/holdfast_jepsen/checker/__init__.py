"""Checkers that look for violations in a history or in the state of a run. None of them depends on the simulator."""
