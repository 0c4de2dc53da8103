"""The workload `plain-http`: workers that follow docs/guide/http.md and docs/reference/once-protocol.md to the letter.

They use none of the client library's logic, so a run fails if those pages promise what the cluster does not do. Change the
workers when the pages change. `caller` has the retries, `sessions` the leases and acquires, `once` the flow of a call, and `worker`
chooses among them.
"""
