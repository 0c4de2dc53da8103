"""Internals shared by the asynchronous and blocking clients: acquiring locks, running decorated functions, and operator calls.

Begin with `acquiring.py`, where an acquire enters the event loop, and go on to `acquire_loop.py`, which asks the store. `flows.py`
runs the steps of `once` and `locked`, and `core.py` holds the sessions and the transport that they all use.

Mistakes to avoid:
* Putting a call or an `await` between the delivery of a grant and the return to the caller. A cancellation or a signal can strike
  there. The lock is then the caller's, who never received it, so nobody releases it while the session keeps renewing it.
* Wrapping a queued call in a further coroutine. Each level leaves garbage when the call is cancelled. With 100,000 calls,
  collecting it can stall the event loop for a whole lease. `tests/client/locks/acquiring/test_admission.py` limits the depth.
* Assuming that a client has one event loop. An asynchronous client has a `ClientCore` for each open loop, and any of them may
  release a hold that another has acquired. Unpickled copies of a client share a transport (`acquiring/sharing.py`), but no
  session.
* Sending a request past the admission, or waiting for another caller while holding a place in it. `connection/__init__.py` explains
  both.
"""
