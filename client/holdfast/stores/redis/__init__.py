"""The Redis lock store. Begin with `store.py`.

`scripts.py` has the keys and the rules of a lock in Lua, `groups.py` those of sharing.

When you change a script:
* Declare no key but `PREFIX`, which never exists. While a Redis Cluster moves the slot, it then redirects every script. With a
  real key declared, a script could run on a node that has only some of the keys, and grant a lock that is held (`route.py`).
* Add each new Redis command to the script `check`, and to the ACL in docs/operations/redis.md. Redis does not roll a script back,
  so an ACL that denies the command would otherwise stop it halfway, after its first writes.
* Store the hold's token in any new field of a key's row, and ignore the field if the row has another token. Workers of older
  releases grant the key without clearing the field, which would then seem to describe their hold.

Of that ACL, only listings need `zrangebylex`, and database 0 needs no `select`. A client without the channels, `publish` or
`subscribe` polls, and other waiters notice its releases up to 5 s late.
"""
