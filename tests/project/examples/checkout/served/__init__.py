"""The code that runs inside gunicorn, around the unchanged example."""
