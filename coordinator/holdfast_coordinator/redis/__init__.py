"""A Redis-compatible port that serves Holdfast locks to Redis lock clients.

    server.py           the listening socket
    stream.py           ordering and flow control of one connection
    protocol.py         RESP2 and RESP3 parsing and encoding
    connection.py       command dispatch of one client; handshake.py and transactions.py hold its state
    commands/           the commands that read and write keys, listed in command_table.py
    scripts.py, lua/    the script cache and the Lua sandbox
    view.py             Redis keys on top of the lock table; reads and writes become one conditional operation
    requests.py         submission and retry of commands, pipelined ones together
    request_batcher.py  batching of concurrent requests into one log entry
    databases.py        shared or separate database numbers
    signals.py          waiting for a lock with BLPOP; subscriptions.py does the same for SUBSCRIBE

Every key is a lock in the same lock table that all other clients use. The keys have limits of their own, `redis_keys_max` and
`redis_bytes_max`.

Mistakes to avoid:
* Raising `CommandError` for something that this port does not serve. A script can catch that error, and would silently continue
  differently than on Redis. Raise `RequestRefused`, which ends the whole request. `CommandError` is only for errors that Redis has
  too.
"""

from holdfast_coordinator.redis.server import RedisListenError, RedisServer, start_redis

__all__ = ["RedisListenError", "RedisServer", "start_redis"]
