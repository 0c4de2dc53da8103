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
    If an `@` follows what looks like a parameter, either side of it may be a password, so the name has only the scheme:

        postgresql://ann:SEC?R=ET@db/shop
        postgresql://db/shop?password=SEC@RET
    """
    scheme_with_driver, _, rest = address.url.partition("://")
    scheme = scheme_with_driver.partition("+")[0]
    place = _FIRST_PARAMETER.split(rest, maxsplit=1)[0]
    query = rest.removeprefix(place)
    if address.capabilities.store != "sqlite":
        if "@" in query:
            return f"{scheme}://***"
        place = place.rpartition("@")[2]
    parameters = _PLACE_PARAMETER.findall(query)
    if address.schema is not None:
        parameters.append(f"schema={address.schema}")
    return f"{scheme}://{place}?{'&'.join(parameters)}".removesuffix("?")
