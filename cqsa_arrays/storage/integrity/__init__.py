"""Hashes and samples of inputs, which show whether their content has changed."""
