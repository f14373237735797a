"""Tolerances, errors, and the reports that give a verdict on them."""
