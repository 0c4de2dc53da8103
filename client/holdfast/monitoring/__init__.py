"""Shows the health of a store, for a node and for the command: `health/` has the checks, and `console/` the web console."""
