"""What the connections to all databases share: deadlines, pipelined statements, and the classification of errors.

Begin with `pipeline.py`, through which most statements are sent. Nothing here knows a table, so the ledger uses it too.

Make every call of a driver that can wait through `DeadlineEnforcer.call_driver`, as statements and commits already do. Under
gevent, a driver that waits in C would otherwise stop the client's event loop, and with it the renewals
(`runtime/native_threads.py`).
"""
