"""Bounds on scores as functions of the distance."""
