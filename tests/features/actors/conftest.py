from tests.support.actors import cluster, config, run  # noqa: F401 - fixtures
