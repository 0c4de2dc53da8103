"""Runtime support for the client: clocks, durations, background tasks, threads, event loops, forks, and guards against misuse."""
