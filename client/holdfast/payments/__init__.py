"""The `payment` decorator, built on `once`. It moves money once for each key, and returns an outcome such as `Paid`.

`outcomes.py` defines the outcomes, and `progress.py` their transitions and stored form. `function.py` validates a handler and its
options. `flow.py` has the logic of calling a handler, of `settle` and of `reconcile`. `description.py` describes a payment's key
for operators.

Mistakes to avoid:
* Changing a rule in Python only. The TypeScript client repeats the rules of `payment`, and workers of both languages share keys.
  Change `client/typescript/`, docs/reference/once-protocol.md and that page's test vectors together.
* Calling the user's code in a way that `check_handler` does not wrap. `once/__init__.py` lists the ways that it does.
"""
