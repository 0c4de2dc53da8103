"""Fast simulations of the client library on one lock table, without Raft. Nothing is left to chance, so their checks are exact."""
