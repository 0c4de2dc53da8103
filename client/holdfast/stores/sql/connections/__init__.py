"""What the connections to all databases share: deadlines, pipelined statements, and the classification of errors.

Begin with `pipeline.py`, through which most statements are sent. Nothing here knows a table, so the ledger uses it too.
"""
