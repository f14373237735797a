"""Let keys with NaN through ``top_k``, for tests of how kernels rank NaN scores."""


def allow_nan_keys(monkeypatch):
    for module in ("engine.nan_sink", "engine.whole_step"):
        monkeypatch.setattr(f"cqsa_arrays.{module}.refuse_nan_keys", lambda *_: None)
