"""The replicated log: Raft, built on pysyncobj 0.3.17.

The numbers D1 to D37 in this package refer to pysyncobj's deviations from Raft, listed in docs/internals/engine.md. The
host is the application that uses the log (`ports.Host`).
"""
