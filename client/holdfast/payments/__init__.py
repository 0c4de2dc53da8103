"""`payment`: move money once for each key, with outcomes as values. It is built from the steps and records of `once`.

`outcomes.py` has the values, `progress.py` the rules by which they advance and their stored form, `function.py` checks a handler
and its options, and `flow.py` decides each step of a call, of `settle` and of `reconcile`.
"""
