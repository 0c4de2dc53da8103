"""The SQL transactions that implement the calls of a store. Each call is one short transaction."""
