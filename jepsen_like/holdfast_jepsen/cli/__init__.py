"""Options and output of the larger subcommands. `command.py` is the entry point."""
