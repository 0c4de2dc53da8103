"""The `holdfast` command line and its client subcommands (extra: `cli`).

A command parses its arguments, calls the library, prints the result and chooses an exit code. The server and the demo
add their commands through entry points, so this package imports neither.

Mistakes to avoid:
* Changing how a listing looks in a pipe or a file. Programs read that output, so it must stay as it was released. Change a layout
  only for a terminal, which `find_terminal_width` (`layout.py`) detects.
"""

from holdfast.runtime import exit_codes as exit_codes
