"""The internals that the asynchronous and the blocking client share: the acquire loop, flows and operator calls."""
