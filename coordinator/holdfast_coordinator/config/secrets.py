"""Loading of the cluster secrets from the environment, a secret file, or cluster.yml.

The environment takes precedence. Only one of `HOLDFAST_SECRET` and `HOLDFAST_SECRET_FILE`, which may name a systemd credential,
may have a value. An empty variable never leaves the cluster without a secret. Whitespace and byte-order marks around a secret in
UTF-8 text are stripped. No error message contains the secret.
"""

from __future__ import annotations

import stat
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from holdfast.runtime.text import small_files
from holdfast.runtime.text.placeholders import is_placeholder
from holdfast_coordinator.config.types import ConfigError, Secret

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

SECRET_BYTES_MIN: Final = 16
"""Minimum length of the cluster secret: 128 random bits resist brute force."""

SECRET_BYTES_MAX: Final = 4096
"""Maximum length of the cluster secret; a longer file was probably named by mistake."""

ENV_SECRET: Final = "HOLDFAST_SECRET"  # noqa: S105 - the name of a variable
ENV_SECRET_FILE: Final = "HOLDFAST_SECRET_FILE"  # noqa: S105 - the name of a variable


@dataclass(frozen=True, slots=True)
class LoadedSecret:
    """A secret (None if unset), the setting or variable that it comes from, and any warnings."""

    value: Secret | None
    source: str
    warnings: tuple[str, ...] = ()


def load_secret(
    path: Path,
    secret: str | None,
    secret_file: str | None,
    environ: Mapping[str, str],
    setting: Literal["secret", "secondary_secret"] = "secret",
) -> LoadedSecret:
    """Load the secret named `setting` from the environment, a secret file or cluster.yml, or raise `ConfigError`."""
    variable = f"HOLDFAST_{setting.upper()}"
    file_variable = f"{variable}_FILE"
    try:
        env_secret, file_name = small_files.choose_value_or_file(
            environ.get(variable), environ.get(file_variable)
        )
    except ValueError:
        detail = f"{variable} and {file_variable} are both set; set one"
        raise ConfigError(path, f"$.{setting}", detail) from None
    if env_secret is not None:
        where = f"{variable} in the environment"
        value = _validate_secret(path, where, small_files.env_variable_bytes(env_secret))
        return LoadedSecret(value, where)
    if file_name is not None:
        return _read_secret_file(path, f"{file_variable} in the environment", file_name, None)
    if secret is not None and secret_file is not None:
        detail = f"{setting} and {setting}_file are both given; give one"
        raise ConfigError(path, f"$.{setting}_file", detail)
    if secret is not None:
        return LoadedSecret(_validate_secret(path, f"$.{setting}", secret.encode()), f"$.{setting}")
    if secret_file is not None:
        return _read_secret_file(path, f"$.{setting}_file", secret_file, path.parent)
    if setting == "secret" and file_variable in environ:
        detail = "is empty; name the file with the secret, or unset it to run without a secret"
        raise ConfigError(path, f"{file_variable} in the environment", detail)
    return LoadedSecret(None, f"$.{setting}")


def _validate_secret(path: Path, where: str, raw: bytes, subject: str = "the secret") -> Secret:
    try:
        value = small_files.parse_secret(raw)
    except small_files.UnreadableFile as error:
        raise ConfigError(path, where, f"{subject} {error}") from None
    if len(value) < SECRET_BYTES_MIN:
        detail = (
            f"the secret has {len(value)} bytes; at least {SECRET_BYTES_MIN} random bytes are required "
            "(for instance: openssl rand -hex 32)"
        )
        if is_placeholder(value):
            detail += ". It is a placeholder; variables and templates are not expanded"
        raise ConfigError(path, where, detail)
    if len(value) > SECRET_BYTES_MAX:
        raise ConfigError(path, where, f"the secret has more than {SECRET_BYTES_MAX} bytes")
    return Secret(value)


def _read_secret_file(
    path: Path, where: str, file_name: str, base_dir: Path | None
) -> LoadedSecret:
    secret_path: object = file_name
    try:
        secret_path = small_files.expand_path(file_name, base_dir)
        with secret_path.open("rb") as file:
            raw = file.read(SECRET_BYTES_MAX + 3)
            mode = stat.S_IMODE(secret_path.stat().st_mode)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise ConfigError(path, where, f"{str(secret_path)!r} cannot be read: {reason}") from None
    secret = _validate_secret(path, where, raw, repr(str(secret_path)))
    warnings = []
    if mode & stat.S_IROTH:
        warnings.append(
            f"{secret_path}: every user of this machine can read the secret (chmod 600)"
        )
    return LoadedSecret(secret, where, tuple(warnings))
