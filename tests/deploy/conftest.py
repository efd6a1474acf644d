from contextlib import ExitStack

import pytest

from tests.deploy.site import Site


@pytest.fixture
def site(tmp_path, redis_server):
    with ExitStack() as stack:
        yield Site(tmp_path, stack, redis_server)
