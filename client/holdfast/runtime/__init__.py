"""Runtime support for the client: clocks, durations, background tasks, threads, event loops, forks, and checks for misuse."""
