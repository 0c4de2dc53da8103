"""The Redis commands that read and write keys. Each command is a function of a `KeyspaceView` and its arguments."""
