"""The implementation of `check_handler`. In this package a story is a fault scenario, and a move is one step of a scenario.

`search.py` chooses the scenarios, and `story.py` runs and checks one scenario. `worker.py` runs the handler (`handler.py`) for one
step, with the simulated store and time of `store.py` and `handler_clock.py`. `watching.py` patches the user's fakes, and
`interception.py` passes their calls and those of the handler's functions to `delivery.py`, which injects the step's fault.
`neighbours.py` tests `find` with a second order. `evidence.py` records what the handler did, and `remedies.py` derives from
that the advice of a finding (`findings.py`).

Mistakes to avoid:
* Letting a verdict depend on `evidence.py` or `remedies.py`. What the checker observes of a handler can be incomplete, so it could
  fail a correct handler or pass a wrong one. These observations may only choose the advice.
"""
