"""Runtime support for the client: clocks, background tasks, threads, event loops and fork handling."""
