"""Installation hints for Holdfast's optional dependencies.

The distribution's name appears only here and in `pyproject.toml`. Holdfast need not be on a package index: pip keeps the
installed distribution and fetches only what the extra adds.
"""

from __future__ import annotations

import importlib.util
from typing import Final

from holdfast.runtime.posix import HAS_POSIX

DISTRIBUTION: Final = "holdfast-locks"
POSTGRES_DRIVERS: Final = ("psycopg", "psycopg2")
SERVER_PYTHON_MAX: Final = (3, 14)
"""The newest Python for which rocksdict has a wheel. The Makefile repeats it."""
_DEFAULT_DRIVERS: Final = {"mysql": "pymysql", "mariadb": "pymysql"}
_EXTRAS: Final = {"psycopg": "postgres", "pymysql": "mysql"}


def install_command(extras: str) -> str:
    """Return the pip command that installs the given comma-separated extras."""
    quote = "'" if HAS_POSIX else '"'  # cmd.exe passes single quotes on
    return f"pip install {quote}{DISTRIBUTION}[{extras}]{quote}"


def choose_postgres_driver() -> str:
    """Return the driver of `postgresql://`: psycopg, unless only psycopg2 is installed.

    In that case no message may advise the extra `postgres`, because Django switches to psycopg as soon as it is installed.
    """
    return next(filter(importlib.util.find_spec, POSTGRES_DRIVERS), "psycopg")


def advise_default_driver(database: str, address: str) -> str:
    """Return advice for an error message: use `address`, which selects the default SQL driver, and install it if needed."""
    driver = (_DEFAULT_DRIVERS | {"postgresql": choose_postgres_driver()}).get(database)
    if driver is None or importlib.util.find_spec(driver) is not None:
        return f"write {address}"
    return f"write {address} and run {install_command(_EXTRAS[driver])}"


def missing_driver_error(database: str, driver: str) -> ModuleNotFoundError:
    """Return the error for a SQL address whose `driver` is not installed. The message says how to install or replace the driver."""
    if driver in _EXTRAS and (driver != "psycopg" or driver == choose_postgres_driver()):
        remedy = install_command(_EXTRAS[driver])
    else:
        remedy = f"in its place, {advise_default_driver(database, f'{database}://')}"
    if driver == "psycopg2":
        remedy += ", or keep the address and run pip install psycopg2-binary"
    return ModuleNotFoundError(
        f"{database}+{driver}:// needs the driver {driver}, which is not installed: {remedy}",
        name=driver,
    )
