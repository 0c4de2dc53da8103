"""Django projects that run in subprocesses, on the database servers of the tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from sqlalchemy import make_url

_ENGINES: Final = {"postgresql": "postgresql", "mariadb": "mysql", "mysql": "mysql"}


def build_database_settings(address: str, **changes: Any) -> str:
    """Return the lines of a settings module whose default database is at `address`."""
    url = make_url(address)
    engine = _ENGINES[url.get_backend_name()]
    database = {
        "ENGINE": f"django.db.backends.{engine}",
        "NAME": url.database,
        "USER": url.username,
        "PASSWORD": url.password or "",
        "HOST": url.host,
        "PORT": url.port,
    }
    driver = "import pymysql\npymysql.install_as_MySQLdb()\n" if engine == "mysql" else ""
    return f"{driver}DATABASES = {{'default': {database | changes!r}}}\n"


def append_to_files(project: Path, texts: dict[str, str]) -> None:
    """Add each text to the end of the project's file of that name, which is created if it is missing."""
    for name, text in texts.items():
        file = project / name
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as opened:
            opened.write(f"\n{text}")


def run_python(project: Path, *arguments: str | Path, settings: str = "settings") -> str:
    """Run Python in the project's folder, require the exit code 0, and return its stdout followed by its stderr."""
    paths = [str(project), str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    inherited = {name: value for name, value in os.environ.items() if name != "PYTEST_VERSION"}
    ended = subprocess.run(  # noqa: S603 - the tests' own programs
        [sys.executable, *arguments],
        cwd=project,
        env=inherited | {"DJANGO_SETTINGS_MODULE": settings, "PYTHONPATH": os.pathsep.join(paths)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr
