"""The node that the tests of one file share."""

import kombu.pools
import pytest

from coterie import Cluster
from coterie.celery import process
from tests.product.services import ALONE


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("celery")


@pytest.fixture(scope="module")
def cluster(home):
    with Cluster(**ALONE, data_dir=home / "node") as cluster:
        process.use(cluster)
        yield cluster
        process.use(None)
        kombu.pools.reset()
