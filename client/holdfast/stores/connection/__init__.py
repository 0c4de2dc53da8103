"""Client networking: endpoint selection, connections, retries and timeouts.

Begin with `requester.py`, which repeats a request until it has a definite response. `admission.py` bounds the requests in flight.
`stream/` and `http.py` are the two transports to a cluster.

Mistakes to avoid:
* Sending a request of a call without a place in the admission. A program can start 100,000 calls at once, and all their requests
  would be in flight together. Use `Requester.send_with_place`.
* Keeping a place while waiting for another caller. That caller may need the place to finish, so both would wait for ever. Give the
  place up first.
"""
