"""Decide where the results of a call go, and what is stored with them."""
