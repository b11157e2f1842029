from tests.support.actors import cluster, config, run  # noqa: F401 - fixtures
from tests.support.scenes import scene  # noqa: F401 - fixture
