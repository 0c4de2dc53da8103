"""The web console of a SQL or Redis store, which `holdfast ui` serves from its own process. Begin with `routes.py`.

The page is that of a cluster (`holdfast.monitoring.console`). This package answers the few calls of a node's API that the
page needs.

Invariants:
* The process has all the rights of the store's address. So it listens only on loopback, and every call needs a token (`access.py`).
* It opens no session, creates no table or file (`existence.py`), and changes no lock or record without `--allow-changes`.
* Neither the page nor a message gets the address, but only its name, which has no credentials (`naming.py`).
* All tabs together have one call at the store at a time, and share recent answers (`calls.py`).
"""
