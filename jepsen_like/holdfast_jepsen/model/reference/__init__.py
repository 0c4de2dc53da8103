"""A naive reference model of the lock table, built from lists and scans without any index, heap or cached graph.

`table` holds the state and the grant rule, `machine` applies log entries, `acquire` handles acquires, `wait_graph` finds deadlocks,
`attempts` and `doubts` have the rules behind `once`, `periods`, `restores` and `transfer` those for missing records,
`validation` checks request fields, and `views` builds the read-only views.
`tests/table` compares the real table with the model on generated entries, and `checker.reference_model` on the log of a simulated
cluster. The two share only their data types.
"""
