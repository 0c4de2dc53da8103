"""Runtime support for the client: clocks, durations, background tasks, threads, event loops, forks, and checks for misuse.

The modules are small and mostly independent. Begin with `clock.py`, the source of time, and `background.py`, which starts the
client's tasks. The client runs inside somebody else's program, so several ordinary Python idioms are wrong anywhere in it.

docs/reference/client.md lists what Holdfast touches in a process. These further cases are rare:

* Unless eventlet is installed, `import holdfast` loads `concurrent.futures.thread`, which cannot be loaded after the main thread
  has ended.
* An asynchronous client leaves an idle asynchronous generator on each loop, which notices the loop's end. A loop that is left open
  with only Holdfast's tasks runs once more, at the latest at exit.
* If an asynchronous client connects to Redis or PostgreSQL by host name after the main thread has ended, it gives the loop a new
  default executor, because Python has shut the old one down.
* With `django.test` imported, a call in `atomic()` briefly swaps the connection's `atomic_blocks` to recognize a `TestCase`.
* On MySQL, `SqlGuard` adds one entry to `connection.info`.
* Holdfast reads stack frames, and never changes one. It does so to tell the jobs of a thread pool apart, to resolve a handler's
  annotations, to recognize an exception that a caller has caught or a signal handler has raised, to notice an interrupted table of
  `memory://`, to recover a rejected msgspec `Struct`, to report a mistake at its line, and to inject the faults of `check_handler`.
* On Redis with eventlet installed, the first call must come before the main thread ends.
* If the garbage collector ends a `with` block on one of the client's threads, the lock is released in the background.

Mistakes to avoid:
* Starting a task or thread directly. It inherits the context variables of the request that happened to start it, and keeps them
  long after that request has ended. Use `start_task` (`background.py`) or `ClientThread` (`threads.py`).
* Logging through a logger of `logging` itself. An application's filter or handler can raise, which could end the task that renews a
  lease. Log through `logs.py`.
* Opening a connection on the application's event loop with no other way to close it. Once that loop has closed, asyncio cannot
  close the connection, and its socket leaks. Keep the socket, as `connection/http.py` does, or use `private_loop.py`.
* Returning an object that acts only when it is awaited or entered. It is true in an `if`, so a user who forgets `await` or `with`
  goes on without the lock. Give it one of the checks of `mistakes.py`.
* Using a thread pool of Python, also through `asyncio.to_thread`. These pools stop when the main thread ends, while other threads
  still use locks. Use the replacements in `late_threads.py`.
* Making a call that only POSIX has, which breaks the client on Windows. Test `HAS_POSIX` (`posix.py`) first.
  `tests/client/runtime/test_platform.py` runs the client without these calls.
* Letting a forked child keep a socket that an application's thread uses. If a signal handler forks, the child may return into the
  interrupted call, and take the parent's response. Give the socket a `SocketCutoff` (`forks.py`).
* Relying on Python's fork hooks. A fork made in C, as by uWSGI, runs none, and the child would use its parent's sessions. Call
  `count_forks` (`forks.py`) before using per-process state.
* Sending a statement or request of our own outside `suppress_root_spans` (`root_spans.py`). Under OpenTelemetry, each one that runs
  in the background would start a trace. Call the user's code outside that block, or its spans are lost.
"""
