"""Reading and writing of the rows of each SQL table, inside a transaction that the caller has started."""
