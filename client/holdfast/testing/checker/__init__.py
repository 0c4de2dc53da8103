"""The implementation of `check_handler`. A story is one test scenario, and a move is one call, `settle` or `reconcile` in it.

`search.py` chooses the stories, `story.py` plays and judges one, `worker.py` runs the handler for one of its moves, `delivery.py`
injects that move's fault, and `watching.py` notices the handler's calls of the user's fakes.
"""
