"""The payment handler on a test cluster that the tests of `payment` share."""

from __future__ import annotations

import pytest

from holdfast.testing import Cluster
from kit.payments import Site


@pytest.fixture
def site():
    with Cluster() as cluster:
        made = Site(cluster)
        yield made
        made.hf.close()
