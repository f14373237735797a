"""A Dask cluster of one worker on the loopback interface."""

from contextlib import contextmanager

import pytest


@contextmanager
def local_client(*, processes, is_default=True):
    """Yield the client of a new cluster, whose worker is a process or threads of this one."""
    distributed = pytest.importorskip("distributed")
    with (
        distributed.LocalCluster(
            n_workers=1, threads_per_worker=2, processes=processes, protocol="tcp", host="127.0.0.1", memory_limit=0,
            dashboard_address="127.0.0.1:0", scheduler_kwargs={"dashboard": False}, silence_logs=50,
        ) as cluster,
        distributed.Client(cluster, timeout=600, set_as_default=is_default) as client,
    ):  # fmt: skip
        yield client
