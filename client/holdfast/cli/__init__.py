"""The `holdfast` command line and its client subcommands (extra: `cli`).

A command parses its arguments, calls the library, prints the result and chooses an exit code. The server and the demo
add their commands through entry points, so this package imports neither.
"""

from holdfast import exit_codes as exit_codes
