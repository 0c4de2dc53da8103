"""The `holdfast` subcommands that run nodes or read their files.

`holdfast --help` imports these modules even without the `server` extra. They therefore import the rest of the server only inside
functions, under `exit_on_import_or_config_error`.
"""
