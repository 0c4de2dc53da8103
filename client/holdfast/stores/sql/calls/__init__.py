"""The SQL transactions of a store: one short transaction for each call, and those of the sweep and of the check for lost data.

Begin with `acquires.py`. A function here gets a connection with an open transaction; `runner/` commits and repeats it.
"""
