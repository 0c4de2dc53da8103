"""The name under which the console shows a store."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.stores.store_address import StoreAddress

_FIRST_PARAMETER: Final = re.compile(r"\?[\w%.-]+=")
_PLACE_PARAMETER: Final = re.compile(r"[?&]((?:host|port|unix_socket|db|dbname|database)=[^&]*)")


def name_store(address: StoreAddress) -> str:
    """Return the parts of an address that say where the store is.

    The login and all other parameters are left out rather than masked, because drivers take secrets under many names.
    """
    scheme, _, rest = address.url.partition("://")
    place = _FIRST_PARAMETER.split(rest, maxsplit=1)[0]
    parameters = _PLACE_PARAMETER.findall(rest.removeprefix(place))
    if address.schema is not None:
        parameters.append(f"schema={address.schema}")
    if address.capabilities.store != "sqlite":
        place = place.rpartition("@")[2]
    return f"{scheme.partition('+')[0]}://{place}?{'&'.join(parameters)}".removesuffix("?")
