"""The options of a lock, for the annotations of a program that passes them on."""

from holdfast.locks.options import HoldKeywords, LockKeywords, LockOptions

__all__ = ["HoldKeywords", "LockKeywords", "LockOptions"]
