"""Let keys with NaN through ``top_k``, for tests of how kernels rank NaN scores."""


def allow_nan_keys(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.engine.nan_keys.NanKeys._nan_pairs", lambda *_: iter(()))
