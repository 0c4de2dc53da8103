"""How a client runs a transaction: on which thread and connection, after which check of the tables, and with which retries.

Begin with `Database.transact` in `database.py`. What a transaction does belongs in `calls/`.
"""
