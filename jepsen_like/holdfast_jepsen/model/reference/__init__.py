"""A naive model of the lock table: lists and scans, no index, no heap, no graph that is kept. What it says is what the rules say.

`table.py` is who holds what, `model.py` what each operation does, `acquiring.py` the longest of them, `waits.py` who waits for
whom, `wellformed.py` what may be asked at all, `views.py` what is shown. `tests/table` holds the table to it with invented entries,
`referee.py` with the log of a simulated cluster. Nothing is taken over from the table but its vocabulary.
"""
