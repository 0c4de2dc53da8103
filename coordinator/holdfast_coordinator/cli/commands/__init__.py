"""The server's subcommands, one per module, each registered as a `holdfast.commands` entry point in pyproject.toml."""
