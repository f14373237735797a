"""Finds the keys near each leaf of queries, and turns them into masks."""
