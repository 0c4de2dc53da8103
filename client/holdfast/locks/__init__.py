"""Takes, keeps and releases a lock. A part imports only those below it in this list.

framework_hooks.py, transactions/   keep a lock until the caller's transaction ends
acquiring/                          turns a call into requests, and a response into a grant
lock.py, async_grant.py             the asynchronous lock and its grant; `election.py` and `watch.py` are beside them
settings.py                         the checked arguments of `connect`
sessions/, options.py, grant.py     leases and their holds, the options of a lock, and what every grant offers
tracing.py, timings.py, spans.py    measure waits and holds
keys/                               builds keys from templates
"""
