"""Client sessions: opening, lease renewal, tracking of held locks, and closing.

Begin with `session.py`, which follows a hold from its request to its release. `handover.py` says who owns a grant at each moment,
`lease_keeper.py` renews the lease, and `pool.py` chooses the session of an acquire.

No release is a guess. A handle ends only the use for which it was given, and only once (`reentries.py`). A key names the
client's one unreleased `acquire_lock` of it (`claims.py`), and a guard keeps a caller without a lock from that (`callers.py`).

Mistakes to avoid:
* Closing a session too early. A close frees all its keys, and tells the next holders that the work was finished. So first send the
  pending cancels and the releases that report a failure. Never close a session with which a caller has lost a lock, because that
  caller may still be working: let it expire.
* Acquiring a lock that the session does not track. After two renewals, the session takes it for a hold that the store has revived,
  and releases it under its caller (`revivals.py`). A new way to acquire must call `Session.begin_request` before it sends, and
  finish the request id only after the hold has its token.
* Starting a task of your own for the release or cancel of a caller that leaves. The event loop may end with that caller, and the
  request is then never sent. Use `Session.clean_up`, which the next loop resumes, and let a cancelled caller await
  `Session.wait_for_cleanup`.
* Giving a hold a lasting reference to its caller's task or context. That context may refer to the previous grant, and so keep all
  earlier ones in memory. Clear the reference in `ClientHold.drop_references`.
* Taking the holder of a lock for its caller. The asyncio tasks that use a blocking client wait as one thread, but own their locks
  separately, and a thread of a pool serves many callers in turn. A test of the thread would let one caller free another's lock. Ask
  `callers.py` who may release a lock, and `context_holds.py` who may enter it again.
"""
