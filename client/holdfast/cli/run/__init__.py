"""The supervision of the program that `holdfast lock`, `holdfast elect` or `holdfast once` runs under a lock.

Begin with `lock_runner.py`, which takes the lock, and `child.py`, which runs the program.

Mistakes to avoid:
* Starting a thread before `SignalRelay` is entered. Every thread must block SIGTTIN and SIGTTOU, and inherits that only if it
  starts later. Otherwise the terminal can suspend this process, and with it the renewals (`terminal.py`).
* Logging or taking a mutex in a `prepare_child` method. These run between fork and exec, where a mutex that another thread held at
  the fork stays locked for ever.
* Giving `os.environ` to a user's program. Python may have added LC_CTYPE to it, which changes how that program reads text. Use
  `read_caller_environment` (`environment.py`).
* Reporting that a process group was stopped because the signal succeeded. It succeeds if any one member gets it, while another
  user's process, such as one under sudo, runs on without the lock. Ask `describe_forbidden` (`process_group.py`) first.
"""
