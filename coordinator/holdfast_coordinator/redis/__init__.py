"""A Redis-compatible port that serves Holdfast locks to Redis lock clients.

    server.py           the listening socket
    stream.py           ordering and flow control of one connection
    connection.py       command dispatch and transactions of one client
    handshake.py        authentication and connection setup commands
    protocol.py         RESP2 and RESP3 parsing and encoding
    commands.py         the supported key commands
    scripts.py, lua/    the script cache and the Lua interpreter
    view.py             Redis keys on top of the lock table; a request's writes become one operation
    requests.py         submission and retry of requests
    request_batcher.py  batching of concurrent requests into one log entry
    redisson.py         Redisson's hash-based locks
    signals.py          waiting for a lock with BLPOP
    subscriptions.py    waiting for a lock with SUBSCRIBE
    lease_renewal.py    renewal of locks without a TTL

Every key is a lock in the same lock table that all other clients use.
"""

from holdfast_coordinator.redis.server import RedisListenError, RedisServer, start_redis

__all__ = ["RedisListenError", "RedisServer", "start_redis"]
