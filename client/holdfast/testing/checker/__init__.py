"""The parts of `check_handler`.

`search.py` chooses the stories, `story.py` plays and judges one, `worker.py` runs the handler for one of its moves, `delivery.py`
injects that move's fault, and `watching.py` notices the handler's calls of the user's fakes.
"""
