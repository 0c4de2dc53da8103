"""The client's subcommands, one per module.

Every module here defines a click command of its own name, and `holdfast.cli.app` finds it without registration.
"""
