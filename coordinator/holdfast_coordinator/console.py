"""The import path of earlier releases for `holdfast.console`, which has the console's files and their handlers."""

from holdfast.console import (
    CONTENT_SECURITY_POLICY,
    CONTENT_TYPES,
    ICON_FILE,
    INDEX_FILE,
    ConsoleHandlers,
    StaticFile,
)

__all__ = [
    "CONTENT_SECURITY_POLICY",
    "CONTENT_TYPES",
    "ICON_FILE",
    "INDEX_FILE",
    "ConsoleHandlers",
    "StaticFile",
]
