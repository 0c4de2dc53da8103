"""The `payment` decorator, built on `once`. It moves money once for each key, and returns an outcome such as `Paid`.

`outcomes.py` defines the outcomes, and `progress.py` their transitions and stored form. `function.py` validates a handler and its
options. `flow.py` has the logic of calling a handler, of `settle` and of `reconcile`. `description.py` describes a payment's key
for operators.
"""
