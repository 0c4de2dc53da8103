"""Reading and writing of the rows of each SQL table, inside a transaction that the caller has started.

A new statement has to suit every database, and a test on small tables shows neither of these mistakes:
* If a planner has a choice, it may scan a table that was small when it was analyzed, and keep that plan while the table grows.
  Leave it only one plan, with the expressions of `schema/lookups.py`.
* On MySQL, a statement that locks or changes rows also waits for the rows that it scans, and for those of a subquery. One key
  then blocks others. Reach the rows by an index, and read in a separate statement what a subquery would.
"""
