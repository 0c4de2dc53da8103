"""The lock table's rules for `once`: running work, storing results, tracking unknown outcomes, and importing records.

The SQL stores call the same functions to decide what happens to a single key.

Mistakes to avoid:
* Letting a lookup record something new without adding it to the condition of `resolve`. A lookup changes a key's record but not its
  token. So an operator's `resolve` also states what the operator saw, and is refused if that has changed. A fact that the condition
  omits could be discarded unseen. Extend `Closure.recorded` (`results/closed.py`), `decide_condition` (`resolution.py`, which has
  the timeline), and the console's `listConditions` together.
"""
