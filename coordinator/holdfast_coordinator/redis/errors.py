"""The exceptions for failed Redis commands, `CommandError` and `RequestRefused`. Each message starts with an error code.

`ERR` is only for errors that Redis reports too, because phpredis turns it into `false`, which lock libraries read as "lock held".
Holdfast's own codes are `REFUSED` (no effect) and `UNKNOWN` (may have taken effect). Clients raise these without retrying.
"""


class CommandError(Exception):
    """An error that Redis reports too. Earlier writes of the script or transaction stay, and a script can catch it."""


class RequestRefused(Exception):
    """The port does not serve something that Redis would. The whole script or transaction fails without effect.

    A script cannot catch it, because it would then continue differently than on Redis without anyone noticing.
    """


def wrong_type_error() -> CommandError:
    """Build the error for a string command on a hash, or a hash command on a string."""
    return CommandError("WRONGTYPE Operation against a key holding the wrong kind of value")
