"""The client's subcommands, one per module.

Every module here defines a click command of its own name, and `holdfast.cli.app` finds it without registration.

Add a new command to `_COMMANDS_BY_TASK` there, and run `make generate`. A command of the server also needs a `holdfast.commands`
entry point in pyproject.toml, and then `make install`.
"""
